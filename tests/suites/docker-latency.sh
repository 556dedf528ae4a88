#!/bin/bash
# Times common docker commands against an endpoint that has the image busybox.
# usage: docker-latency.sh DOCKER_HOST
# Prints one line a command: its name and the median wall time in milliseconds, at the client.
set -euo pipefail
export DOCKER_HOST=${1:?usage: docker-latency.sh DOCKER_HOST}
label=docker-latency=$$
scratch=$(mktemp -d)
remove_all() { docker ps -aq --filter "label=$label" | xargs -r docker rm -f >/dev/null; }
trap 'remove_all; rm -rf "$scratch"' EXIT

# measure NAME COUNT COMMAND...: runs COMMAND COUNT times, with {} replaced by the number of the run.
measure() {
    local name=$1 count=$2 run start times=()
    shift 2
    for run in $(seq "$count"); do
        start=$(date +%s%N)
        "${@//\{\}/$run}" >/dev/null
        times+=($((($(date +%s%N) - start) / 1000000)))
    done
    printf '%s\t%s\n' "$name" "$(printf '%s\n' "${times[@]}" | sort -n | sed -n "$(((count + 1) / 2))p")"
}
twenty() { seq 20 | xargs -P 20 -I % "$@"; }

name=latency-$$
docker run --rm busybox true
measure 'run --rm' 11 docker run --rm busybox true
measure 'run -d' 11 docker run -d -l "$label" --name "$name-{}" busybox sleep 600
measure 'exec true' 11 docker exec "$name-1" true
measure 'logs' 11 docker logs "$name-1"
measure 'stop -t 0' 11 docker stop -t 0 "$name-{}"
measure 'start' 11 docker start "$name-{}"
measure 'rm -f, running' 11 docker rm -f "$name-{}"
measure 'create' 100 docker create -l "$label" --name "$name-{}" busybox true
measure 'ps -a, 100 containers' 11 docker ps -a
measure 'rm' 100 docker rm "$name-{}"
measure '20 run --rm' 1 twenty docker run --rm busybox true
measure '20 run -d' 1 twenty docker run -d -l "$label" busybox sleep 600
remove_all

head -c $((64 << 20)) /dev/urandom >"$scratch/in"
docker run -d -l "$label" --name "$name" busybox sleep 600 >/dev/null
measure 'cp in, 64 MiB' 1 docker cp "$scratch/in" "$name:/file"
measure 'cp out, 64 MiB' 1 docker cp "$name:/file" "$scratch/out"
measure 'exec cat, 64 MiB' 1 docker exec "$name" cat /file
cmp "$scratch/in" "$scratch/out"
