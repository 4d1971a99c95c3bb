{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "totalorder.serviceAccount" . | quote }}
  annotations: {{ toJson ($account.annotations | default dict) }}
{{- end }}
