# The cluster of compose.yml. A container's name is its address; the secret comes from HOLDFAST_SECRET.
cluster: holdfast-compose
data_dir: /var/lib/holdfast
redis_databases: separate
nodes:
  - {name: n1, http: "n1:7601", raft: "n1:7701"}
  - {name: n2, http: "n2:7601", raft: "n2:7701"}
  - {name: n3, http: "n3:7601", raft: "n3:7701"}
  # From three nodes to five: take the two # away, and go on as docs/operations/deployment.md says.
  # - {name: n4, http: "n4:7601", raft: "n4:7701"}
  # - {name: n5, http: "n5:7601", raft: "n5:7701"}

# For trying out: compose.yml publishes the ports on this machine's loopback alone. Before others can reach them, put `access` and
# `http_tls` in the place of this line.
insecure: whoever reaches these addresses may do everything
