{{- /* `totalorder topics repair`, with the settings and the volume of the sequencer, which is stopped meanwhile. */}}
{{- $repair := .Values.repair | default dict }}
{{- if $repair.enabled }}
{{- $args := list "topics" "repair" "--config=/etc/totalorder/settings/settings.toml" }}
{{- if .Values.sequencer.keysSecret }}
{{- $args = append $args "--control-key-file=/etc/totalorder/keys/control-keys" }}
{{- end }}
{{- if ne (toString $repair.accept) "true" }}
{{- $args = append $args "--check" }}
{{- end }}
{{- $context := dict "root" . "name" "repair" "job" "sequencer" "args" (concat $args ($repair.args | default list)) }}
{{- $pod := include "totalorder.pod" $context }}
{{- /* A Job cannot be changed or run again, so each upgrade gives it a new name. */}}
{{- $metadata := include "totalorder.metadata" $context | fromYaml }}
{{- $_ := set $metadata "name" (print $metadata.name "-" (print .Release.Revision $pod | sha256sum | trunc 8)) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    {{- $pod | nindent 4 }}
{{- end }}
