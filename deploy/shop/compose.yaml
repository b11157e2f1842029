# The tutorial's shop: three identical replicas, and any number of workers. docs/operate/deployment.md has the commands.
name: shop

x-variables: &variables
  COTERIE_HOSTS: shop
  COTERIE_SECRET: ${COTERIE_SECRET:?write COTERIE_SECRET and the output of coterie secret into deploy/shop/.env}

x-service: &service
  image: shop
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 60s # at least the longest `grace` of a task, plus 10 s
  init: true # reaps the node's process
  # By default Docker never deletes logs. This keeps 50 MB per container.
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

x-replica: &replica
  <<: *service
  environment:
    <<: *variables
    COTERIE_DATA: /data
    COTERIE_PROBE_ADDR: 127.0.0.1:17949
  networks:
    default:
      aliases: [shop] # this name has the addresses of all replicas
  # With all default budgets full, a node needs 1,280 MiB: see docs/operate/sizing.md. The rest is for the shop.
  mem_limit: 1792m
  healthcheck:
    # Asks the node, and then the web server. The image has no curl, and `coterie probe` would start Python each time.
    test:
      - CMD
      - bash
      - -c
      - |
        exec 3<>/dev/tcp/127.0.0.1/17949 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && grep -q "^HTTP/1.1 200" <&3 &&
        exec 3<>/dev/tcp/127.0.0.1/8000 && printf "GET /price HTTP/1.0\r\n\r\n" >&3 && grep -q "^HTTP/1.1 200" <&3
    interval: 5s
    timeout: 5s
    retries: 12
    start_period: 10s

services:
  # Three services instead of `replicas: 3`, because each needs a named volume. After `down`, Compose would not reuse anonymous ones.
  a:
    <<: *replica
    volumes: ["data-a:/data"]
    ports: ["127.0.0.1:8001:8000"]
  b:
    <<: *replica
    volumes: ["data-b:/data"]
    ports: ["127.0.0.1:8002:8000"]
  c:
    <<: *replica
    volumes: ["data-c:/data"]
    ports: ["127.0.0.1:8003:8000"]
  # Without COTERIE_DATA, these are clients. They store nothing, so you can scale them freely.
  worker:
    <<: *service
    command: [coterie, worker, "shop.app:cluster"]
    environment: *variables
    mem_limit: 256m
    # Workers need a quorum to store their last results, so they stop before every replica.
    depends_on:
      a: {condition: service_healthy}
      b: {condition: service_healthy}
      c: {condition: service_healthy}
    deploy:
      replicas: 2

# Compose takes a name of one letter for a drive of Windows, even on Linux.
volumes:
  data-a: {}
  data-b: {}
  data-c: {}
