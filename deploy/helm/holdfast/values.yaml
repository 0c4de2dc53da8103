# Values of the chart. values.schema.json refuses names that are not here.

# Nodes. Three survive the loss of one, five of two. One is for trying out: it is not available when its machine is not. The number can be
# changed while the cluster serves (docs/operations/deployment.md).
replicas: 3

# The Job that adds new pods to the cluster.
members:
  # The key in secret.existingSecret of a bearer token whose identity has the right `admin`. Empty: no Job, unless settings.insecure is set.
  tokenKey: ""
  # Further variables, as for a container: HOLDFAST_CA_FILE, for instance, where the nodes' certificates are of your own authority.
  env: []

image:
  # Built from deploy/docker/Dockerfile; the project publishes none.
  repository: holdfast
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Empty: the release's name.
clusterName: ""
# Of the Kubernetes cluster: nodes call each other by their full names.
clusterDomain: cluster.local

secret:
  # REQUIRED: a Secret that exists, with what the nodes prove to each other. The chart makes none, for one that changes with the next
  # `helm upgrade` would part the nodes.
  #   kubectl create secret generic holdfast --from-literal=cluster-secret="$(openssl rand -hex 32)"
  existingSecret: ""
  key: cluster-secret
  # The key of a second valid secret, during a rotation (docs/operations/deployment.md).
  secondaryKey: ""

# Further settings of cluster.yml, as they stand there (docs/reference/configuration.md): http_tls, timing, snapshots, limits, quotas, raft_tls, ...
# REQUIRED among them: `access`, who may call (docs/operations/security.md); or `insecure`, word for word, where everybody may.
settings: {}

# Files for those settings, mounted read-only: [{name: tls, mountPath: /etc/holdfast/tls, secretName: holdfast-tls}]
files: []

storage:
  # A disk that keeps what was flushed. Every grant waits for its fdatasync, so its latency is the cluster's.
  size: 10Gi
  # Empty: the default class.
  className: ""
  # ReadWriteOncePod keeps a second pod from the disk. Drivers that do not know it leave the claims pending: then ReadWriteOnce.
  accessMode: ReadWriteOncePod

resources:
  # A node has one thread.
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

probes:
  # HTTPS where the HTTP side has TLS. The kubelet shows no client certificate: where the node asks every caller for one, set `tcp`,
  # which asks only whether the node listens.
  scheme: HTTP
  tcp: false

# No two nodes on one machine; where there are fewer machines than nodes, ScheduleAnyway places them all the same, and the cluster
# dies with the machine that has two.
spread:
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: DoNotSchedule
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Prometheus Operator: who scrapes, and the alerts of deploy/monitoring/alerts.yml.
monitoring:
  podMonitor: false
  prometheusRule: false
  labels: {}

networkPolicy:
  # The Raft port is for the nodes alone; HTTP for whom `clients` names (NetworkPolicyPeer; empty: for everybody).
  enabled: true
  clients: []

podAnnotations: {}
