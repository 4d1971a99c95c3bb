{{- range $id, $given := .Values.exports | default dict }}
{{- $resources := dict "requests" (dict "cpu" "500m" "memory" "384Mi") "limits" (dict "cpu" "2" "memory" "512Mi") }}
{{- $component := merge (deepCopy $given) (dict "resources" $resources) }}
{{- $to := required (printf "Set exports.%s.to." $id) $given.to }}
{{- $args := list "export" (print "--id=" $id) (print "--to=" $to) "--standby" "--log-format=json" }}
{{- if eq (empty $given.topics) (empty $given.pattern) }}
{{- fail (printf "Set either exports.%s.topics or exports.%s.pattern." $id $id) }}
{{- end }}
{{- if and $given.federated (not ($.Values.federation | default dict).secret) }}
{{- fail (printf "Set federation.secret and federation.site, because exports.%s is federated." $id) }}
{{- end }}
{{- if and $given.federated (or $given.pattern $given.keysSecret) }}
{{- fail (printf "Remove pattern and keysSecret from exports.%s. A federated export needs topics, and signs nothing." $id) }}
{{- end }}
{{- $args = concat $args ($given.topics | default (list (print "--pattern=" $given.pattern))) }}
{{- if $given.keysSecret }}
{{- $args = append $args "--control-key-file=/etc/totalorder/keys/control-key" }}
{{- end }}
{{- if $given.toKafkaSecret }}
{{- $args = append $args "--to-kafka-config=/etc/totalorder/to-kafka/client.properties" }}
{{- end }}
{{- $context := dict "root" $ "name" (print "export-" $id) "args" $args "component" $component }}
---
{{ include "totalorder.standbys" $context }}
{{- end }}
