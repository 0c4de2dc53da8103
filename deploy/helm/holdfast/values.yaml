# Values of the chart. values.schema.json refuses names that are not here.

# Nodes. Three survive the loss of one, five of two. One is for trying out: it is not available when its machine is not. The number can be
# changed while the cluster serves (docs/operations/kubernetes.md).
replicas: 3

# serve: the nodes run. stopped: there are no pods; use it instead of `kubectl scale`, which `helm upgrade` undoes. restore: the pods mount
# their volumes and run no node (docs/operations/kubernetes.md). Go through `stopped` before and after `restore`.
mode: serve

# true: upgrade although a node is down, because this upgrade repairs it. The cluster may pause (docs/operations/kubernetes.md).
repair: false

# The credentials of the Jobs that add new pods, check the nodes before an upgrade and make backups, and of `hf` in the release's notes.
members:
  # The key in secret.existingSecret of a bearer token with the rights `admin` and `read`, and `force` for `hf`. Not needed with settings.insecure.
  tokenKey: ""
  # Further variables, as for a container. With TLS: HOLDFAST_CA_FILE for your own authority, and HOLDFAST_CERTIFICATE_FILE and
  # HOLDFAST_KEY_FILE for a client certificate, all from `files`.
  env: []

# Verified backups, on a volume that outlives the release.
backup:
  enabled: true
  schedule: "17 */6 * * *"
  keep: 8
  # A shell command that gets each backup on standard input, and its name in $HOLDFAST_BACKUP_NAME, to encrypt and upload it.
  pipe: ""
  # An image built FROM that of the nodes, with the programs that `pipe` runs. Empty: that of the nodes.
  image: ""
  # Variables for `pipe`, as for a container. It also sees `files`.
  env: []
  # The volume needs room for `keep` backups and two more. Empty: what it already has, or 100Gi and storage.className for a new one.
  size: ""
  className: ""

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
  # The key of a second valid secret, during a rotation (docs/operations/kubernetes.md).
  secondaryKey: ""

# Further settings of cluster.yml, as they stand there (docs/reference/configuration.md): http_tls, timing, snapshots, limits, quotas, raft_tls, ...
# REQUIRED among them: `access`, who may call (docs/operations/security.md); or `insecure`, word for word, where everybody may.
settings: {}

# The port for Redis lock clients, 7801 on both Services (docs/guide/redis-port.md). It follows `access`, `http_tls` and networkPolicy.clients.
redis:
  enabled: false

# Files for those settings, mounted read-only: [{name: tls, mountPath: /etc/holdfast/tls, secretName: holdfast-tls}]
files: []

# A disk that keeps what was flushed. Every grant waits for its fdatasync, so its latency is the cluster's. Kubernetes refuses to change
# these values in an existing release; docs/operations/kubernetes.md says how to enlarge the volumes.
storage:
  # Empty: what the release already has, or 100Gi for a new one, which holds all that the default limits allow.
  # 32Gi carry a million payments a day with small results (docs/operations/sizing.md).
  size: ""
  # Empty: the default class.
  className: ""
  # Empty: what the release already has, or ReadWriteOnce for a new one. ReadWriteOncePod needs Kubernetes 1.32 and a driver that supports it.
  accessMode: ""

resources:
  # A node has one thread.
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

probes:
  # settings.http_tls implies HTTPS. The kubelet shows no client certificate: where the node asks every caller for one, set `tcp`.
  # The probes then check only that the node listens, except that readiness uses the client certificate of members.env, if there is one.
  scheme: HTTP
  tcp: false

spread:
  # The nodes are spread evenly over the values of this label, for example topology.kubernetes.io/zone.
  topologyKey: kubernetes.io/hostname
  # DoNotSchedule: no two nodes on one machine; a pod without a machine of its own stays Pending.
  # ScheduleAnyway: for test clusters with too few machines. The cluster can then fail with a single machine.
  whenUnsatisfiable: DoNotSchedule
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Prometheus Operator: who scrapes, and the alerts of deploy/monitoring/alerts.yml.
monitoring:
  podMonitor: false
  # The key in secret.existingSecret of the bearer token with which Prometheus scrapes; its identity needs no rights. Empty: metrics-token,
  # or no token with settings.insecure, settings.access.metrics_open or a client certificate in tlsConfig.
  tokenKey: ""
  # The PodMonitor's tlsConfig: {ca: {secret: {name: holdfast-tls, key: ca.crt}}}, with `cert` and `keySecret` for a client certificate.
  tlsConfig: {}
  prometheusRule: false
  labels: {}

networkPolicy:
  # The Raft port is for the nodes alone; HTTP and Redis for whom `clients` names (NetworkPolicyPeer; []: for everybody).
  enabled: true
  clients: []

podAnnotations: {}
