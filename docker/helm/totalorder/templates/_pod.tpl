{{/* Each template takes a dict with the chart's context, "root", and the component's "name". */}}

{{- define "totalorder.name" -}}
{{ .root.Release.Name | trunc 40 | trimSuffix "-" }}-{{ .name }}
{{- end }}

{{- define "totalorder.selector" -}}
app.kubernetes.io/name: totalorder
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .name }}
{{- end }}

{{- define "totalorder.metadata" -}}
name: {{ include "totalorder.name" . }}
labels:
  {{- include "totalorder.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end }}

{{/* This one takes the chart's context. `helm upgrade --reuse-values` omits values that an older chart did not have. */}}
{{- define "totalorder.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.name }}{{ $account.name }}
{{- else if $account.create }}{{ include "totalorder.name" (dict "root" . "name" "totalorder") }}
{{- end }}
{{- end }}

{{/* This one takes the chart's context too. `default` would replace a given 0. */}}
{{- define "totalorder.minReadySeconds" -}}
{{ kindIs "invalid" .Values.minReadySeconds | ternary 30 .Values.minReadySeconds | int }}
{{- end }}

{{/* This one takes the chart's context too. A sampler on the sequencer's node would fail together with it. */}}
{{- define "totalorder.awayFromSequencer" -}}
{{- $labels := include "totalorder.selector" (dict "root" . "name" "sequencer") | fromYaml }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
{{- $rule := .Values.sampler.antiAffinity | default "preferred" }}
{{- if eq $rule "required" -}}
requiredDuringSchedulingIgnoredDuringExecution: {{ toJson (list $term) }}
{{- else if eq $rule "preferred" -}}
preferredDuringSchedulingIgnoredDuringExecution: {{ toJson (list (dict "weight" 100 "podAffinityTerm" $term)) }}
{{- else }}
{{- fail "Set sampler.antiAffinity to preferred or required." }}
{{- end }}
{{- end }}

{{/* The pod of a component, whose command starts with "args". An export or a replica passes its values as "component".
A repair passes the name of the job whose settings and volume it uses as "job". */}}
{{- define "totalorder.pod" -}}
{{- $values := .root.Values }}
{{- $component := .component | default (index $values (.job | default .name)) }}
{{- $job := include "totalorder.name" (dict "root" .root "name" (.job | default .name)) }}
{{- $kafkaSecret := $component.kafkaSecret | default $values.kafkaSecret }}
{{- $federation := $values.federation | default dict }}
{{- if ne (empty $federation.secret) (empty $federation.site) }}
{{- fail "Set both federation.secret and federation.site, or neither." }}
{{- end }}
{{- $followsClocks := and $federation.secret (has .name (list "sequencer" "sampler")) }}
{{- $federationSecret := and (or $followsClocks $component.federated) ($component.federationSecret | default $federation.secret) }}
{{- $preStopSeconds := ternary (dig "preStopSeconds" 10 $component | int) 0 (eq .name "relay") }}
{{- $isJob := hasKey $component "storage" -}}
metadata:
  labels:
    {{- include "totalorder.selector" . | nindent 4 }}
  {{- if $isJob }}
  annotations:
    checksum/settings: {{ toJson $component.settings | sha256sum }}
  {{- end }}
spec:
  # Kubernetes would otherwise define TOTALORDER_… variables for Services, which look like settings.
  enableServiceLinks: false
  {{- with $component.serviceAccountName | default (include "totalorder.serviceAccount" .root) }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  # No component calls the Kubernetes API. A cloud's workload identity mounts a token of its own.
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: {{ add 60 $preStopSeconds }}
  securityContext:
    {{- toYaml $values.podSecurityContext | nindent 4 }}
  imagePullSecrets: {{ toJson $values.image.pullSecrets }}
  nodeSelector: {{ toJson $values.nodeSelector }}
  tolerations: {{ toJson $values.tolerations }}
  {{- if eq .name "sampler" }}
  affinity:
    podAntiAffinity:
      {{- include "totalorder.awayFromSequencer" .root | nindent 6 }}
  {{- end }}
  {{- if .job }}
  restartPolicy: Never
  {{- end }}
  containers:
    - name: {{ .name }}
      image: "{{ $values.image.repository }}:{{ $values.image.tag | default .root.Chart.AppVersion }}"
      imagePullPolicy: {{ $values.image.pullPolicy }}
      args:
        {{- range .args }}
        - {{ quote . }}
        {{- end }}
        {{- if $federationSecret }}
        - --federation=/etc/totalorder/federation/sites.toml
        - {{ print (ternary "--site=" "--home=" (not $component.federated)) $federation.site | quote }}
        {{- end }}
        {{- if not $component.federated }}
        - {{ print "--domain=" $values.domain | quote }}
        {{- end }}
        - {{ print "--bootstrap-servers=" $values.bootstrapServers | quote }}
        {{- if not .job }}
        - --metrics-port={{ $values.metricsPort }}
        - --metrics-host=0.0.0.0
        {{- end }}
        {{- if $kafkaSecret }}
        - --kafka-config=/etc/totalorder/kafka/client.properties
        {{- end }}
        {{- /* A repair does not accept all of the job's flags. */}}
        {{- range ternary list $component.args (hasKey . "job") }}
        - {{ quote . }}
        {{- end }}
      {{- range $key := list "env" "envFrom" }}
      {{- with concat (index $values $key | default list) (index $component $key | default list) }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if $preStopSeconds }}
      lifecycle:
        preStop:
          exec:
            command: [sleep, {{ quote $preStopSeconds }}]
      {{- end }}
      {{- if not .job }}
      ports:
        - {name: metrics, containerPort: {{ $values.metricsPort }}}
        {{- if eq .name "relay" }}
        - {name: http, containerPort: 8470}
        {{- end }}
      startupProbe:
        httpGet: {path: /healthz, port: metrics}
        periodSeconds: 5
        failureThreshold: 60
      livenessProbe:
        httpGet: {path: /healthz, port: metrics}
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        {{- /* A standby is not ready, and a rollout would wait for it for ever. An older image ignores the query. */}}
        httpGet: {path: {{ ternary "/healthz?started" "/readyz" (hasKey . "component") | quote }}, port: metrics}
        periodSeconds: 5
        timeoutSeconds: 5
      {{- end }}
      resources:
        {{- toYaml $component.resources | nindent 8 }}
      securityContext:
        {{- toYaml $values.securityContext | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: home, mountPath: /home/totalorder}
        {{- if $isJob }}
        - {name: settings, mountPath: /etc/totalorder/settings, readOnly: true}
        - {name: data, mountPath: /data}
        {{- end }}
        {{- if $kafkaSecret }}
        - {name: kafka, mountPath: /etc/totalorder/kafka, readOnly: true}
        {{- end }}
        {{- if $federationSecret }}
        - {name: federation, mountPath: /etc/totalorder/federation, readOnly: true}
        {{- end }}
        {{- if $component.toKafkaSecret }}
        - {name: to-kafka, mountPath: /etc/totalorder/to-kafka, readOnly: true}
        {{- end }}
        {{- if $component.keysSecret }}
        - {name: keys, mountPath: /etc/totalorder/keys, readOnly: true}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    - {name: home, emptyDir: {}}
    {{- if $isJob }}
    - name: settings
      configMap:
        name: {{ $job }}
    {{- end }}
    {{- if .job }}
    - name: data
      persistentVolumeClaim:
        claimName: data-{{ $job }}-0
    {{- end }}
    {{- range $volume, $secret := dict "kafka" $kafkaSecret "keys" $component.keysSecret "to-kafka" $component.toKafkaSecret "federation" $federationSecret }}
    {{- if $secret }}
    - name: {{ $volume }}
      secret:
        secretName: {{ quote $secret }}
        defaultMode: 288  # 0440
    {{- end }}
    {{- end }}
{{- end }}

{{/* A Deployment whose pods stand by for each other. It takes the same dict as the pod. */}}
{{- define "totalorder.standbys" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "totalorder.metadata" . | nindent 2 }}
spec:
  replicas: {{ dig "replicas" 2 .component }}
  minReadySeconds: {{ include "totalorder.minReadySeconds" .root }}
  selector:
    matchLabels:
      {{- include "totalorder.selector" . | nindent 6 }}
  template:
    {{- include "totalorder.pod" . | nindent 4 }}
{{- end }}
