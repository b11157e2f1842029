# The tutorial's shop on one host: three containers that share a volume. docs/operate/one-host.md has the commands.
name: shop-on-one-host

x-service: &service
  image: shop
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 60s # at least the longest `grace` of a task, plus 10 s
  init: true
  environment:
    COTERIE_HOSTS: localhost
    COTERIE_DATA: /data
    COTERIE_PROBE_ADDR: 127.0.0.1:17949
  volumes: ["data:/data"] # the others reach the node through a socket in it
  # By default Docker never deletes logs. This keeps 50 MB per container.
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  node:
    <<: *service
    # An image of its own, which Compose builds if it is missing. With the image `shop`, `up` would replace the node in every deploy.
    # It would stop the node first, so the others could not store the results of their last tasks.
    image: shop-node
    build: {context: ../.., dockerfile: deploy/shop/Dockerfile}
    command: [coterie, run]
    # With all default budgets full, a node needs 1,280 MiB: see docs/operate/sizing.md.
    mem_limit: 1280m
    healthcheck: &check
      # The image has no curl, and `coterie probe` would start Python each time.
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/17949 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && grep -q "^HTTP/1.1 200" <&3']
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 10s
  web:
    <<: *service
    ports: ["127.0.0.1:8000:8000"]
    healthcheck:
      <<: *check
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/8000 && printf "GET /price HTTP/1.0\r\n\r\n" >&3 && grep -q "^HTTP/1.1 200" <&3']
    depends_on: &after-node # so `stop` and `down` end them before the node
      node: {condition: service_healthy}
  worker:
    <<: *service
    command: [coterie, worker, "shop.app:cluster"]
    depends_on: *after-node

volumes:
  data: {}
