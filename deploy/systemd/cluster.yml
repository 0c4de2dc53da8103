# An example of /etc/holdfast/cluster.yml for your own authorities, with client certificates (docs/operations/security.md). `holdfast init`
# writes one with bearer tokens, and all that it needs. docs/reference/configuration.md has every setting.
cluster: payments
data_dir: /var/lib/holdfast
redis_databases: separate
# Callers use the names, which are those in the certificates. On n1 itself, n1.example must be 10.0.0.1 too, and not 127.0.1.1.
nodes:
  - {name: n1, http: n1.example:7601, raft: 10.0.0.1:7701}
  - {name: n2, http: n2.example:7601, raft: 10.0.0.2:7701}
  - {name: n3, http: n3.example:7601, raft: 10.0.0.3:7701}
secret_file: cluster.secret   # for commands; the unit gives the node a copy (HOLDFAST_SECRET_FILE)

raft_tls:
  ca: /etc/holdfast/tls/nodes-ca.pem
  certificate: /etc/holdfast/tls/{node}.pem
  key: /etc/holdfast/tls/{node}.key

http_tls:
  certificate: /etc/holdfast/tls/{node}-http.pem
  key: /etc/holdfast/tls/{node}-http.key
  ca: /etc/holdfast/tls/callers-ca.pem

access:
  metrics_open: true   # for Prometheus; no key and no owner is in them
  identities:
    - name: payments
      certificate_names: [payments.workers.example]
      may: [{rights: [acquire, read], prefixes: [payments/, customers/]}]
    - name: operators
      certificate_names: [operators.example]
      may: [{rights: [read, force, admin]}]
