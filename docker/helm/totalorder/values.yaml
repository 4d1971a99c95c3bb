# One release runs one domain. See docs/operations/kubernetes.md.

image:
  # Build docker/job.Dockerfile, and push it to your registry.
  repository: totalorder
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

domain: totalorder
bootstrapServers: kafka:9092

# The name of a Secret of yours, which is mounted at /etc/totalorder/kafka. Its file client.properties has the Kafka
# client settings, one KEY=VALUE per line. Give a component a `kafkaSecret` of its own to use another principal.
kafkaSecret: ""

# Makes this domain a site of a federation (docs/guides/sites.md). The sequencer and the samplers then follow the other
# sites' clocks, and an export can read all sites.
federation:
  # The name of a Secret with the file sites.toml and the files that it names. It is mounted at /etc/totalorder/federation.
  # Give a component a `federationSecret` of its own to use other principals.
  secret: ""
  # This site's name in that file.
  site: ""

# The pods' service account, for example for an AWS role. Without `create` or `name`, they use the namespace's default.
# Give a component a `serviceAccountName` of its own to use another one.
serviceAccount:
  create: false
  # With `create`, the default is RELEASE-totalorder.
  name: ""
  annotations: {}

# Environment variables, as in a container's spec. A component's own `env` and `envFrom` are added to these.
env: []
envFrom: []

# For the jobs' StatefulSets: Parallel or OrderedReady. Only with Parallel does an upgrade replace a pod that is not ready.
# Kubernetes cannot change this field. By default, Helm keeps the value of an existing StatefulSet and gives a new one
# Parallel. Tools that only render the chart, such as Argo CD, get OrderedReady unless you set this.
podManagementPolicy: ""

# How long a Deployment's new pod must stay ready before an old one is removed. A standby that cannot reach Kafka
# exits within this time.
minReadySeconds: 30

metricsPort: 9464
# This needs the Prometheus operator.
podMonitor:
  enabled: false
  labels: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
nodeSelector: {}
tolerations: []

# Each component takes `args`, which are added to its command. docs/operations/sizing.md explains the resources.
sequencer:
  # Settings as in conf/local.toml. Give either topics or topic_pattern.
  # trigger_ms defaults to auto, or to 0 if the relay is enabled without --live.
  settings: {}
  # The name of a Secret with the file control-keys. Setting this makes signed requests mandatory.
  keysSecret: ""
  args: []
  storage:
    size: 5Gi
    className: ""
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {cpu: "2", memory: 3Gi}

# Stops the sequencer, and runs `totalorder topics repair` with its settings, Secrets and volume.
repair:
  enabled: false
  # Without this, the command only prints its plan. An accepted loss cannot be undone.
  accept: false
  # For example [orders, --partition=0]. Without a topic, it repairs all truncations.
  # The sequencer's `args` are not passed on, so repeat those that it needs, such as --checkpoint-dir.
  args: []

# The exporter behind most alerts. It reads only from Kafka.
status:
  enabled: true
  args: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {cpu: 500m, memory: 512Mi}

# Standby samplers keep live delivery going while the sequencer is down. They need Write on the slices topic.
sampler:
  enabled: true
  replicas: 1
  # How strictly samplers stay off the sequencer's node: preferred or required. The latter needs a second node.
  antiAffinity: preferred
  args: []
  resources:
    requests: {cpu: 200m, memory: 256Mi}
    limits: {cpu: "1", memory: 512Mi}

# Ordered topics (docs/guides/ordered-topics.md). Each entry is a Deployment whose replicas stand by for each other.
# Its key is the subscriber id, and must also be a valid part of a Kubernetes name.
exports: {}
#  billing:
#    to: billing.events
#    # Give either topics or pattern.
#    topics: [orders, payments]
#    # Read these topics at all sites of `federation`, with this site as the home, instead of only in this domain.
#    federated: false
#    replicas: 2
#    # The name of a Secret with the file control-key, if the domain requires signatures.
#    keysSecret: ""
#    # The name of a Secret with the file client.properties, if the ordered topic is on another cluster.
#    toKafkaSecret: ""
#    args: [--partitions=12]
#    resources: {requests: {cpu: 500m, memory: 384Mi}, limits: {cpu: "2", memory: 512Mi}}

# Database replicas (docs/guides/cdc.md). Each entry is a Deployment of `cdc apply`, with keys as for `exports`.
cdcReplicas: {}
#  reports:
#    prefix: shop
#    # Without the password, because the pod's arguments are not secret.
#    to: postgresql://replica@reports-db/shop
#    # The name of a Secret with the key `password`.
#    passwordSecret: ""
#    replicas: 2
#    # The name of a Secret with the file control-key, if the domain requires signatures.
#    keysSecret: ""
#    args: [--exclude-table=public.audit]
#    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: "2", memory: 1Gi}}

lineage:
  enabled: false
  # Settings as in conf/lineage.toml. Without `tables`, the tables are on the volume.
  settings: {}
  args: []
  storage:
    size: 50Gi
    className: ""
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {cpu: "2", memory: 4Gi}

relay:
  enabled: false
  replicas: 2
  # The name of a Secret with the file keys.json, from `totalorder relay keygen`.
  keysSecret: ""
  # Without keysSecret, this must be true, and anyone who reaches the Service can read all events.
  public: false
  # How long a terminating relay keeps running before SIGTERM, so that load balancers stop sending it clients.
  preStopSeconds: 10
  args: []
  resources:
    requests: {cpu: 500m, memory: 768Mi}
    limits: {cpu: "1", memory: 1Gi}
