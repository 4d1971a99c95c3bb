{{- range $id, $given := .Values.cdcReplicas | default dict }}
{{- $resources := dict "requests" (dict "cpu" "500m" "memory" "512Mi") "limits" (dict "cpu" "2" "memory" "1Gi") }}
{{- $component := merge (deepCopy $given) (dict "resources" $resources) }}
{{- $prefix := required (printf "Set cdcReplicas.%s.prefix." $id) $given.prefix }}
{{- $to := required (printf "Set cdcReplicas.%s.to." $id) $given.to }}
{{- if not (hasPrefix "postgres" $to) }}
{{- fail (printf "Set cdcReplicas.%s.to to a PostgreSQL URL. The pods have no volume for a SQLite file." $id) }}
{{- end }}
{{- if regexMatch "://[^/:]*:[^@]*@|[?&]password=" $to }}
{{- fail (printf "Remove the password from cdcReplicas.%s.to, and set passwordSecret." $id) }}
{{- end }}
{{- $args := list "cdc" "apply" (print "--id=" $id) (print "--prefix=" $prefix) (print "--to=" $to) "--standby" }}
{{- if $given.keysSecret }}
{{- $args = append $args "--control-key-file=/etc/totalorder/keys/control-key" }}
{{- end }}
{{- with $given.passwordSecret }}
{{- $password := dict "name" "PGPASSWORD" "valueFrom" (dict "secretKeyRef" (dict "name" . "key" "password")) }}
{{- $_ := set $component "env" (append ($component.env | default list) $password) }}
{{- end }}
{{- $context := dict "root" $ "name" (print "cdc-" $id) "args" $args "component" $component }}
---
{{ include "totalorder.standbys" $context }}
{{- end }}
