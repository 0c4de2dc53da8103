# The cluster of compose.yml. A container's name is its address; the secret comes from HOLDFAST_SECRET.
cluster: holdfast-compose
data_dir: /var/lib/holdfast
redis_databases: separate
nodes:
  - {name: n1, http: "n1:7601", raft: "n1:7701"}
  - {name: n2, http: "n2:7601", raft: "n2:7701"}
  - {name: n3, http: "n3:7601", raft: "n3:7701"}
  # To grow to five nodes, uncomment the next two lines and follow the first lines of compose.yml.
  # - {name: n4, http: "n4:7601", raft: "n4:7701"}
  # - {name: n5, http: "n5:7601", raft: "n5:7701"}

# For trials only: compose.yml publishes the ports on this machine's loopback interface. Before other machines can reach them, replace
# the next line with `access` and `http_tls`.
insecure: whoever reaches these addresses may do everything
