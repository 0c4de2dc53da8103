# Values of the chart. values.schema.json refuses names that are not here, except `global` and the `enabled` of a parent chart's condition.
# That is `condition: holdfast.enabled`. Objects are named RELEASE-holdfast, or RELEASE if that contains `holdfast`. The name is cut to
# 50 characters, and must be unique in the namespace.

# The number of nodes. Three survive the loss of one, and five the loss of two. A single node is for trials only. The number can be
# changed while the cluster serves (docs/operations/kubernetes.md). A Job adds the new nodes, and needs members.tokenKey.
replicas: 3

# serve: the nodes run. stopped: there are no pods; use it instead of `kubectl scale`, which `helm upgrade` undoes. restore: the pods mount
# their volumes and run no node (docs/operations/kubernetes.md). Go through `stopped` before and after `restore`.
# A rolling update would wait forever for the first restored node, which serves only once all nodes are connected.
mode: serve

# true: upgrade although a node is down, because this upgrade repairs it. The cluster may pause (docs/operations/kubernetes.md).
repair: false

# The credentials of the Jobs that add nodes, check an upgrade and make backups, and of the shell function `hf` in the release's notes.
members:
  # The entry of secret.existingSecret that holds a bearer token with the rights `admin` and `read`, and `force` for `hf`. Not needed with settings.insecure.
  tokenKey: ""
  # Further environment variables, in a container's format. With TLS: HOLDFAST_CA_FILE for your own authority, and HOLDFAST_CERTIFICATE_FILE and
  # HOLDFAST_KEY_FILE for a client certificate, all from `files`.
  env: []

# Verified backups, on a volume that outlives the release.
backup:
  enabled: true
  schedule: "17 */6 * * *"
  keep: 8
  # A shell command that gets each backup on standard input, and its name in $HOLDFAST_BACKUP_NAME, to encrypt and upload it.
  pipe: ""
  # An image that extends the nodes' image with the programs that `pipe` runs. If empty, the nodes' image is used.
  image: ""
  # Environment variables for `pipe`, in a container's format. The command can also read the mounts of `files`.
  env: []
  # The volume needs room for `keep` backups and two more. If empty, an existing volume keeps its size and class, and a new one gets
  # 100Gi and storage.className.
  size: ""
  className: ""

image:
  # Build the image from deploy/docker/Dockerfile, because the project publishes none.
  repository: holdfast
  # The image tag. If empty, the chart's appVersion is used. A tag that is set here must be changed for each upgrade.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the Holdfast cluster. If empty, the name of the Helm release is used.
clusterName: ""
# The DNS domain of the Kubernetes cluster. Nodes connect to each other by their fully qualified names.
clusterDomain: cluster.local

secret:
  # REQUIRED: the name of an existing Secret, with which the nodes authenticate each other. The chart does not generate one, because a
  # generated secret could change in a later `helm upgrade`, and the nodes would then reject each other.
  #   kubectl create secret generic holdfast --from-literal=cluster-secret="$(openssl rand -hex 32)"
  existingSecret: ""
  key: cluster-secret
  # The key of a second valid secret. For each step of a rotation (docs/operations/security.md), set both keys and run `helm upgrade`.
  secondaryKey: ""

# Further settings in the format of cluster.yml (docs/reference/configuration.md): http_tls, timing, snapshots, limits, quotas, raft_tls, ...
# REQUIRED: either `access`, which lists the permitted callers (docs/operations/security.md), or `insecure` with its exact phrase.
# `access` needs `http_tls`, or `encrypted_by: network` if a service mesh or the pod network encrypts.
# A change restarts the pods one by one. To turn on `raft_tls`, go through `mode: stopped`. Replicated limits also need `holdfast limits`.
settings: {}

# The port for Redis lock clients, 7801 on both Services (docs/guide/redis-port.md). It follows `access`, `http_tls` and networkPolicy.clients.
# A frozen pod keeps its connections until it is restarted, so give Redis clients a socket timeout.
redis:
  enabled: false

# Secrets with the files that `settings` names, mounted read-only: [{name: tls, mountPath: /etc/holdfast/tls, secretName: holdfast-tls}]
# A certificate of your own authority needs the names that docs/operations/kubernetes.md gives its self-signed one.
files: []

# The volume of each node. It must keep synced writes through a power cut, and every grant waits for its fdatasync. Kubernetes refuses to
# change these values in an existing release; docs/operations/kubernetes.md says how to enlarge the volumes.
storage:
  # If empty, an existing release keeps its size, and a new one gets 100Gi, which is enough for the default limits.
  # 32Gi is enough for a million payments a day with small results (docs/operations/sizing.md).
  size: ""
  # The storage class. If empty, the default class of the Kubernetes cluster is used.
  className: ""
  # If empty, an existing release keeps its mode, and a new one gets ReadWriteOnce. ReadWriteOncePod needs Kubernetes 1.32 and a driver
  # that supports it. Before 1.32 such a volume may be unwritable: delete the release and its empty claims, and install it again.
  # ReadWriteOnce is safe, because a node locks its data directory.
  accessMode: ""

resources:
  # A node handles all requests on one thread, so more than one core helps only its snapshots.
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

probes:
  # settings.http_tls implies HTTPS. The kubelet sends no client certificate, so set `tcp` if the nodes require one from every caller.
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

# Resources for the Prometheus Operator: a PodMonitor, and the alerts of deploy/monitoring/alerts.yml.
monitoring:
  podMonitor: false
  # The entry of secret.existingSecret that holds Prometheus's bearer token, which needs no rights. The default is `metrics-token`. By default
  # no token is sent if settings.insecure, settings.access.metrics_open or a client certificate in tlsConfig is set.
  tokenKey: ""
  # The PodMonitor's tlsConfig: {ca: {secret: {name: holdfast-tls, key: ca.crt}}}, with `cert` and `keySecret` for a client certificate.
  # Each node's certificate must cover its name under the Service RELEASE-holdfast-nodes, or else `serverName`.
  tlsConfig: {}
  prometheusRule: false
  labels: {}

networkPolicy:
  # Only nodes may reach the Raft port. `clients` lists the NetworkPolicyPeers that may reach HTTP and Redis; an empty list allows all.
  enabled: true
  clients: []

podAnnotations: {}
