#!/bin/sh
# Deploys the image `shop`: one replica at a time, and then the workers. It stops at the first failure.
set -eu
cd "$(dirname "$0")"
replicas="a b c"

for name in $replicas; do
  for other in $replicas; do
    if [ "$other" != "$name" ] && ! docker compose exec -T "$other" coterie probe ready --wait 60s >/dev/null; then
      echo "$name was not replaced, because $other is not ready. Mend that first: docker compose up --detach --wait --no-deps $other" >&2
      exit 1
    fi
  done
  if ! docker compose up --detach --wait --no-deps "$name"; then
    echo "$name is not ready with the new image, so the rollout stops. See: docker compose logs $name" >&2
    echo "Until it is back, the cluster can lose no other replica. Build an image that works, and run this script again." >&2
    exit 1
  fi
done

# Without --scale, Compose would return to the number in compose.yaml.
containers=$(docker compose ps --all --quiet worker)
workers=0
for container in $containers; do
  # `compose run` also leaves containers of this service.
  if [ "$(docker inspect --format '{{index .Config.Labels "com.docker.compose.oneoff"}}' "$container")" != True ]; then
    workers=$((workers + 1))
  fi
done
docker compose up --detach --wait --no-deps --scale "worker=$workers" worker
