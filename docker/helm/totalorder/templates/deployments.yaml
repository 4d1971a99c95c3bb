{{- /* The components without state. */}}
{{- $relay := list "relay" "--listen=0.0.0.0:8470" }}
{{- if .Values.relay.keysSecret }}
{{- $relay = append $relay "--jwks=/etc/totalorder/keys/keys.json" }}
{{- else if .Values.relay.public }}
{{- $relay = append $relay "--public" }}
{{- else if .Values.relay.enabled }}
{{- fail "Set relay.keysSecret, or set relay.public to serve anyone." }}
{{- end }}
{{- range $name, $args := dict "status" (list "status") "sampler" (list "sample" "--wait" "--log-format=json") "relay" $relay }}
{{- $component := index $.Values $name }}
{{- $context := dict "root" $ "name" $name "args" $args }}
{{- if $component.enabled }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "totalorder.metadata" $context | nindent 2 }}
spec:
  replicas: {{ dig "replicas" 1 $component }}
  minReadySeconds: {{ include "totalorder.minReadySeconds" $ }}
  selector:
    matchLabels:
      {{- include "totalorder.selector" $context | nindent 6 }}
  template:
    {{- include "totalorder.pod" $context | nindent 4 }}
{{- end }}
{{- end }}
