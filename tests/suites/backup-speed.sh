#!/bin/bash
# Compares the first backup and the restore of an almost empty volume of 1 TiB with those of 1 GiB.
# Prints the median seconds, and their ratio.
#
# usage: backup-speed.sh BACKUP_STORE [ROUNDS]
# Needs berth (or BERTH), DOCKER_HOST and BERTH_API of one cell, the image busybox, and a datastore
# that admits a thin disk of 1 TiB. The backups stay in the store.
set -euo pipefail
store=${1:?usage: backup-speed.sh BACKUP_STORE [ROUNDS]}
rounds=${2:-7} berth=${BERTH:-berth} times=$(mktemp -d) TIMEFORMAT=%R
trap 'rm -r "$times"' EXIT
within() { docker run --rm --pull=never --network none -v "$volume:/data" busybox sh -c "$1"; }

for round in $(seq "$rounds"); do
    for size in 1 1024; do
        volume=backup-speed-$$-$round-$size
        docker volume create -o "Capacity=${size}GB" "$volume" >/dev/null
        within 'echo kept >/data/file'
        sync
        { time "$berth" volume backup "$volume" --to "$store" >/dev/null 2>&3; } 3>&2 2>>"$times/backup-$size"
        within 'rm /data/file'
        sync
        { time "$berth" volume restore "$volume" --from "$store" >/dev/null 2>&3; } 3>&2 2>>"$times/restore-$size"
        within 'grep -q kept /data/file'
        docker volume rm "$volume" >/dev/null
    done
done
median() { sort -n "$times/$1" | sed -n "$(((rounds + 1) / 2))p"; }
for job in backup restore; do
    awk -v job="$job" -v small="$(median "$job-1")" -v large="$(median "$job-1024")" \
        'BEGIN { printf "%s: %.2f s for 1 GiB, %.2f s for 1 TiB, %.2f times\n", job, small, large, large / small }'
done
