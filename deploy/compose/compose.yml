# Three nodes, Prometheus and Grafana on one machine. This is for trials: the cluster stops if that machine fails.
#   echo "HOLDFAST_SECRET=$(openssl rand -hex 32)" > deploy/compose/.env
#   docker compose -f deploy/compose/compose.yml up --build --wait
#   docker compose -f deploy/compose/compose.yml exec n1 holdfast found --endpoints http://n1:7601   # once; lost volumes need a restore
#   HOLDFAST_ENDPOINTS=http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603 holdfast status
# Grafana: http://127.0.0.1:3000. Prometheus: http://127.0.0.1:9090.
#
# For five nodes, uncomment n4 and n5 in cluster.yml, add them to prometheus.yml, and run these commands. Their ports are 7604 and 7605.
#   docker compose -f deploy/compose/compose.yml --profile five up --wait
#   holdfast members apply --config deploy/compose/cluster.yml --endpoints http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603
name: holdfast

x-node: &node
  image: holdfast
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {nofile: 65536}
  # The secret is passed in the environment, because Compose mounts a secret file with its host owner, and the node's user could not read it.
  environment: {HOLDFAST_SECRET: "${HOLDFAST_SECRET:?is not set; make deploy/compose/.env as the head of compose.yml says}"}
  logging: {driver: json-file, options: {max-size: 10m, max-file: "5"}}

services:
  n1:
    <<: *node
    hostname: n1
    command: [serve, --node, n1]
    ports: ["127.0.0.1:7601:7601"]
    volumes: ["./cluster.yml:/etc/holdfast/cluster.yml:ro", "n1:/var/lib/holdfast"]
  n2:
    <<: *node
    hostname: n2
    command: [serve, --node, n2]
    ports: ["127.0.0.1:7602:7601"]
    volumes: ["./cluster.yml:/etc/holdfast/cluster.yml:ro", "n2:/var/lib/holdfast"]
  n3:
    <<: *node
    hostname: n3
    command: [serve, --node, n3]
    ports: ["127.0.0.1:7603:7601"]
    volumes: ["./cluster.yml:/etc/holdfast/cluster.yml:ro", "n3:/var/lib/holdfast"]
  # Nodes n4 and n5 start only with `--profile five`, and then join the running cluster.
  n4:
    <<: *node
    profiles: [five]
    hostname: n4
    command: [serve, --node, n4]
    ports: ["127.0.0.1:7604:7601"]
    volumes: ["./cluster.yml:/etc/holdfast/cluster.yml:ro", "n4:/var/lib/holdfast"]
  n5:
    <<: *node
    profiles: [five]
    hostname: n5
    command: [serve, --node, n5]
    ports: ["127.0.0.1:7605:7601"]
    volumes: ["./cluster.yml:/etc/holdfast/cluster.yml:ro", "n5:/var/lib/holdfast"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      # Grafana allows anonymous viewing and no login, so there is no administrator account with a default password.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ../monitoring/dashboard.json:/var/lib/grafana/dashboards/holdfast.json:ro
      - grafana:/var/lib/grafana
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on: [prometheus]

volumes: {n1: {}, n2: {}, n3: {}, n4: {}, n5: {}, prometheus: {}, grafana: {}}
