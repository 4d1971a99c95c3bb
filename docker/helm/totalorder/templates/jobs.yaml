{{- /* The Spark jobs. A StatefulSet never runs two pods of one job at once, which a Deployment may do. */}}
{{- if not (or .Values.sequencer.settings.topics .Values.sequencer.settings.topic_pattern) }}
{{- fail "Set sequencer.settings.topics or sequencer.settings.topic_pattern." }}
{{- end }}
{{- if not (has (.Values.podManagementPolicy | default "") (list "" "Parallel" "OrderedReady")) }}
{{- fail "Set podManagementPolicy to Parallel or OrderedReady, or leave it empty." }}
{{- end }}
{{- /* The result is empty if Helm renders without a cluster. It cannot then tell whether a StatefulSet is new. */}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- $commands := dict "sequencer" "sequence" "lineage" "lineage" }}
{{- $defaults := dict "sequencer" (dict "checkpoint_dir" "/data/checkpoint") "lineage" (dict "tables" "/data/tables") }}
{{- /* The job cannot see that a relay waits for stamps. And `merge` would replace a given 0 with the default. */}}
{{- $relayWaits := and .Values.relay.enabled (not (has "--live" (.Values.relay.args | default list))) }}
{{- if not (or $relayWaits (hasKey .Values.sequencer.settings "trigger_ms")) }}
{{- $_ := set $defaults.sequencer "trigger_ms" "auto" }}
{{- end }}
{{- range $name := ternary (list "sequencer" "lineage") (list "sequencer") .Values.lineage.enabled }}
{{- $component := index $.Values $name }}
{{- $args := list (index $commands $name) "--config=/etc/totalorder/settings/settings.toml" }}
{{- if and (eq $name "sequencer") $component.keysSecret }}
{{- $args = append $args "--control-key-file=/etc/totalorder/keys/control-keys" }}
{{- end }}
{{- $context := dict "root" $ "name" $name "args" $args }}
{{- $policy := empty $existing | ternary "" "Parallel" }}
{{- range $existing.items }}
{{- if eq .metadata.name (include "totalorder.name" $context) }}
{{- $policy = .spec.podManagementPolicy }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "totalorder.metadata" $context | nindent 2 }}
data:
  {{- /* Helm reads all numbers as floats, so whole ones lose their ".0" here. */}}
  {{- $settings := merge (deepCopy $component.settings) (index $defaults $name) (dict "log_format" "json") }}
  settings.toml: |
    {{- regexReplaceAll "(?m)( = -?[0-9]+)\\.0$" (toToml $settings) "${1}" | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "totalorder.metadata" $context | nindent 2 }}
spec:
  serviceName: {{ include "totalorder.name" $context }}
  replicas: {{ and (eq $name "sequencer") (not (empty ($.Values.repair | default dict).enabled)) | ternary 0 1 }}
  {{- with $.Values.podManagementPolicy | default $policy }}
  podManagementPolicy: {{ . }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "totalorder.selector" $context | nindent 6 }}
  template:
    {{- include "totalorder.pod" $context | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $component.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $component.storage.size }}
{{- end }}
