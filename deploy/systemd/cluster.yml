# An example of /etc/holdfast/cluster.yml with your own certificate authorities and client certificates (docs/operations/security.md).
# `holdfast init` instead generates a complete setup with bearer tokens. docs/reference/configuration.md describes every setting.
cluster: payments
data_dir: /var/lib/holdfast
redis_databases: separate
# Callers connect by these host names, which the certificates contain. On n1 itself, n1.example must also resolve to 10.0.0.1, not 127.0.1.1.
nodes:
  - {name: n1, http: n1.example:7601, raft: 10.0.0.1:7701}
  - {name: n2, http: n2.example:7601, raft: 10.0.0.2:7701}
  - {name: n3, http: n3.example:7601, raft: 10.0.0.3:7701}
secret_file: cluster.secret   # readable only by root; systemd passes the secret to the node as a credential

raft_tls:
  ca: /etc/holdfast/tls/nodes-ca.pem
  certificate: /etc/holdfast/tls/{node}.pem
  key: /etc/holdfast/tls/{node}.key

http_tls:
  certificate: /etc/holdfast/tls/{node}-http.pem
  key: /etc/holdfast/tls/{node}-http.key
  ca: /etc/holdfast/tls/callers-ca.pem

access:
  metrics_open: true   # Prometheus needs no credential; metrics contain no keys or owners
  identities:
    - name: payments
      certificate_names: [payments.workers.example]
      may: [{rights: [acquire, read], prefixes: [payments/, customers/]}]
    - name: operators
      certificate_names: [operators.example]
      may: [{rights: [read, force, admin]}]
