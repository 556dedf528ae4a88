#!/bin/bash
# Times rebuilds of examples/built-app. The endpoint needs the image busybox.
# usage: project-speed.sh DOCKER_HOST
set -euo pipefail
export DOCKER_HOST=${1:?usage: project-speed.sh DOCKER_HOST}
name=project-speed-$$
app=$(dirname "$0")/../../examples/built-app
trap 'docker rmi -f "$name" >/dev/null' EXIT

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

rebuild 'cached rebuild, BuildKit' 1 Hello
rebuild 'cached rebuild, classic' 0 Hello
rebuild 'rebuild of one RUN step, BuildKit' 1 "$name-{}"
