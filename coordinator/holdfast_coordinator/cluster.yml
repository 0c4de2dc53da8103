# A Holdfast cluster: three nodes on this machine. `holdfast up` runs it unchanged.
# All nodes read the same file. SIGHUP or `holdfast reload` applies access, the secrets, rates and addresses without a restart.
# docs/reference/configuration.md describes every setting.

# Name of the cluster. A node refuses connections and data of a cluster with another name.
cluster: holdfast-local

# Raise it by one for each restore, on every machine (docs/operations/backup-and-restore.md). New fences are then above all
# earlier ones, and nodes of the old cluster are refused.
# incarnation: 1

# Raise it by one for each change of an address below (docs/operations/members.md).
# epoch: 1

# Folder of the journals, relative to this file. Each node uses <data_dir>/<name>.
data_dir: ./data

# The nodes authenticate each other with this secret. It is required as soon as an address is not on loopback.
# HOLDFAST_SECRET_FILE and HOLDFAST_SECRET in the environment take precedence.
# secret_file: ./cluster.secret     # made with: openssl rand -hex 32 > cluster.secret && chmod 600 cluster.secret
# secondary_secret_file: ./next.secret   # also valid, during a rotation (docs/operations/security.md)

# TLS 1.3 between the nodes, with certificates on both sides, in addition to the secret. Set it on all nodes or on none. Files are PEM,
# relative to this file; {node} is the name of the node. `ca` must sign the certificates, and their subjectAltName must contain
# DNS:<name of the node>. New files need no restart. `holdfast config check` checks the certificates on this machine.
# raft_tls:
#   ca: tls/ca.pem
#   certificate: tls/{node}.pem   # with its chain, if there is one; for serverAuth and clientAuth
#   key: tls/{node}.key           # without a passphrase; chmod 600

# TLS 1.3 for callers. Required as soon as HTTP or Redis is not on loopback. The certificate contains the host name that callers use.
# `ca` signs client certificates; without it the node asks for none. New files need no restart. `holdfast init` makes them.
# http_tls:
#   certificate: tls/{node}-http.pem
#   key: tls/{node}-http.key
#   ca: tls/callers-ca.pem
#   require_client_certificate: false   # true: refuse connections without a client certificate, also for /healthz

# Instead of http_tls, if a `proxy` or the `network` encrypts the callers' tokens (docs/operations/security.md).
# encrypted_by: network

# Callers and their rights: acquire, read, force, admin. Required as soon as HTTP is not on loopback. `holdfast credential new` prints a
# bearer token for the caller, and its digest for this file.
# access:
#   metrics_open: false                 # true: /metrics needs no identity
#   identities:
#     - name: payments
#       bearer_sha256: [f4e1c53bcc4204f083eec1b5ebec6ddcdb0790e032c64db3b0f9208bfe8a0e3e]
#       certificate_names: [payments.workers.example]   # DNS or URI names; needs `ca` above
#       may:
#         - {rights: [acquire, read], prefixes: [payments/, customers/]}  # without prefixes: every key

# Allows addresses that other machines can reach without a secret, access and TLS. Requires this exact phrase:
# insecure: "whoever reaches these addresses may do everything"

# Use an odd number: three nodes tolerate the loss of one, five the loss of two.
# `redis` is optional: the address for Redis lock clients (docs/guide/redis-port.md).
nodes:
  - {name: n1, http: 127.0.0.1:7601, raft: 127.0.0.1:7701, redis: 127.0.0.1:7801}
  - {name: n2, http: 127.0.0.1:7602, raft: 127.0.0.1:7702, redis: 127.0.0.1:7802}
  - {name: n3, http: 127.0.0.1:7603, raft: 127.0.0.1:7703, redis: 127.0.0.1:7803}

# Each database number of the Redis port has its own locks, as in Redis (docs/guide/redis-port.md).
redis_databases: separate

# How soon the nodes detect a dead leader. Raise all three together if the nodes are far apart.
# timing:
#   heartbeat_ms: 100         # interval of the leader's heartbeats
#   election_ms_min: 400      # without a heartbeat for a time between these two, a node starts an election
#   election_ms_max: 800

# When a node replaces its journal by a snapshot: after this many entries or MiB, whichever comes first.
# snapshots:
#   after_entries: 100000
#   after_mib: 64
#   keep_entries: 10000       # stay in the journal, for nodes that were briefly disconnected
#   scrub_seconds: 21600      # between two verifications of all stored files

# How much history each node keeps on disk. The oldest events are deleted when either bound is reached.
# history:
#   retention_days: 30
#   size_mib_max: 16384       # uncompressed; at most half of the file system counts

# Limits the format level during an upgrade, so that nodes can return to the previous version (docs/operations/upgrading.md).
# format_level_max: 12

# The web console at /ui/ of each node (docs/operations/operators.md#the-console).
# console: false

# A request beyond a limit gets 429 `limit_reached` (or 413) with the name of the limit.
# The replicated limits (done_max and below) and the quotas apply to a new cluster; `holdfast limits` changes them in a running one.
# limits:
#   body_bytes_max: 65536     # size of a request body
#   list_limit_max: 1000      # locks in one page of a listing
#   watchers_max: 1000        # event streams per node
#   connections_max: 20000    # per node
#   connections_per_peer_max: 5000
#   head_read_ms_max: 10000   # timeout for receiving the request headers
#   header_bytes_max: 8190    # size of one header
#   headers_max: 64           # headers per request
#   done_max: 50000000        # retained done records
#   done_bytes_max: 17179869184   # size of their results
#   in_doubt_max: 1000000     # keys in doubt or delayed
#   unclean_max: 10000000     # keys whose unclean end is retained

# Limits for one tenant: for all keys with a prefix, or for all sessions with an owner. The cluster counts `sessions`, `holds` and
# `waiters`; each node counts `acquires_per_second` for itself. A request beyond a quota gets 429 `limit_reached` with its name
# (`quota.holds:reports/`).
# quotas:
#   - {prefix: reports/, holds: 100, waiters: 500, acquires_per_second: 50}
#   - {owner: nightly-batch, sessions: 10}
