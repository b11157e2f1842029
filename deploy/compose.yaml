# Three nodes, and two jobs that join n2 and n3 to the quorum: docker compose -f deploy/compose.yaml up --build
# The quorum lists names instead of addresses, because a restarted container may get another address.
# At the first start, the service `certs` writes certificates and the gossip key into the volume `certs`.
name: coterie

# By default Docker never deletes logs. This keeps 50 MB per container.
x-logging: &logging
  driver: json-file
  options: {max-size: 10m, max-file: "5"}

x-node: &node
  image: coterie
  logging: *logging
  # With all default budgets full, a node needs 1,280 MiB: see docs/operate/sizing.md. The rest is for your handler.
  mem_limit: 1536m
  pids_limit: 1000
  pull_policy: never
  entrypoint: [/bin/sh, -ec]
  command: ["export COTERIE_GOSSIP_KEY=$$(cat /certs/gossip.key); exec coterie run"]
  restart: unless-stopped
  stop_grace_period: 60s
  depends_on:
    certs: {condition: service_completed_successfully}
  healthcheck:
    # The image has no curl, and `coterie probe` would start Python each time.
    test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/17949 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && grep -q "^HTTP/1.1 200" <&3']
    interval: 5s
    timeout: 5s
    retries: 12
    start_period: 10s

x-listen: &listen
  COTERIE_MEM_BIND: ":7946"
  COTERIE_MGMT_ADDR: ":17946"
  COTERIE_PROBE_ADDR: 127.0.0.1:17949
  COTERIE_TLS_ENABLE: "true"
  COTERIE_TLS_CA: /certs/ca.pem
  # The certificates don't contain the containers' addresses. The command expects this name instead, and nodes expect each other's ids.
  COTERIE_TLS_SERVER_NAME: coterie

# Repeating a join is harmless: for a voter it returns at once.
x-join: &join
  image: coterie
  pull_policy: never
  logging: *logging
  mem_limit: 128m
  restart: on-failure
  healthcheck:
    disable: true
  depends_on: [n1, n2, n3]
  environment:
    COTERIE_TLS_ENABLE: "true"
    COTERIE_TLS_CA: /certs/ca.pem
    COTERIE_TLS_CERT: /certs/client.pem
    COTERIE_TLS_KEY: /certs/client-key.pem
    COTERIE_TLS_SERVER_NAME: coterie
  volumes: ["certs:/certs:ro"]

services:
  certs:
    image: coterie
    # Only this service builds the image, because parallel builds of one name collide. The others start after it.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    pull_policy: build
    logging: *logging
    mem_limit: 128m
    entrypoint: [/bin/sh, -ec]
    command: ["test -e /certs/gossip.key || exec coterie tls init --dir /certs --nodes n1,n2,n3 --hosts coterie --days 3650"]
    restart: "no"
    healthcheck:
      disable: true
    volumes: ["certs:/certs"]
  n1:
    <<: *node
    hostname: n1
    environment:
      <<: *listen
      COTERIE_ID: n1
      COTERIE_TLS_CERT: /certs/n1.pem
      COTERIE_TLS_KEY: /certs/n1-key.pem
      COTERIE_RAFT_ADDR: n1:9520
      COTERIE_JOIN: n2:7946,n3:7946
      COTERIE_BOOTSTRAP: "true" # n1 forms the cluster after n2 and n3 have answered that they know no cluster. Leave this on.
    volumes: ["n1:/data", "certs:/certs:ro"]
    ports: ["127.0.0.1:17946:17946"]
  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *listen
      COTERIE_ID: n2
      COTERIE_TLS_CERT: /certs/n2.pem
      COTERIE_TLS_KEY: /certs/n2-key.pem
      COTERIE_RAFT_ADDR: n2:9520
      COTERIE_JOIN: n1:7946,n3:7946
    volumes: ["n2:/data", "certs:/certs:ro"]
    ports: ["127.0.0.1:18946:17946"]
  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *listen
      COTERIE_ID: n3
      COTERIE_TLS_CERT: /certs/n3.pem
      COTERIE_TLS_KEY: /certs/n3-key.pem
      COTERIE_RAFT_ADDR: n3:9520
      COTERIE_JOIN: n1:7946,n2:7946
    volumes: ["n3:/data", "certs:/certs:ro"]
    ports: ["127.0.0.1:19946:17946"]
  join-n2:
    <<: *join
    command: [join, --id, n2, --raft-addr, "n2:9520", --addr, "n1:17946,n2:17946,n3:17946", --wait, 2m]
  join-n3:
    <<: *join
    command: [join, --id, n3, --raft-addr, "n3:9520", --addr, "n1:17946,n2:17946,n3:17946", --wait, 2m]

volumes:
  certs: {}
  n1: {}
  n2: {}
  n3: {}
