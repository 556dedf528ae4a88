#!/bin/bash
# Times rebuilds of examples/built-app, and measures a volume with fio. The endpoint needs the images busybox and fio.
# usage: project-speed.sh DOCKER_HOST [OPTIONS OF docker volume create]
set -euo pipefail
export DOCKER_HOST=${1:?usage: project-speed.sh DOCKER_HOST [VOLUME OPTIONS]}
shift
name=project-speed-$$
app=$(dirname "$0")/../../examples/built-app
trap 'docker rmi -f "$name" >/dev/null; docker volume rm -f "$name" >/dev/null' EXIT

# rebuild NAME BUILDKIT GREETING: prints the median time of five builds after a warm-up. {} in GREETING is the build number.
rebuild() {
    local run start times=()
    for run in 0 1 2 3 4 5; do
        start=$(date +%s%N)
        DOCKER_BUILDKIT=$2 docker build -q -t "$name" --build-arg "GREETING=${3//\{\}/$run}" "$app" >/dev/null
        [ "$run" = 0 ] || times+=($((($(date +%s%N) - start) / 1000000)))
    done
    printf '%s, ms\t%s\n' "$1" "$(printf '%s\n' "${times[@]}" | sort -n | sed -n 3p)"
}

# volume NAME FIELD DIVISOR FIO_OPTIONS...: prints a field of fio's terse output.
volume() {
    docker run --rm -m 512m -v "$name:/data" fio fio --name=file --directory=/data --size=64m --direct=1 \
        --runtime=5 --time_based --minimal "${@:4}" | awk -F';' "{ printf \"$1\\t%.0f\\n\", \$$2 / $3 }"
}

rebuild 'cached rebuild, BuildKit' 1 Hello
rebuild 'cached rebuild, classic' 0 Hello
rebuild 'rebuild of one RUN step, BuildKit' 1 "$name-{}"
docker volume create "$@" "$name" >/dev/null
volume 'sequential write, MiB/s' 48 1024 --rw=write --bs=1m --end_fsync=1
volume 'sequential read, MiB/s' 7 1024 --rw=read --bs=1m
volume 'synced 4 KiB writes/s' 49 1 --rw=randwrite --bs=4k --fsync=1
