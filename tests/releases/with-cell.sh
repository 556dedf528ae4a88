#!/bin/bash
# with-cell.sh BERTH COMMAND...: runs a command beside a new local cell, in namespaces without a route out.
# Needs root and BERTH_ASSETS. The cell uses a registry on its first host in place of Docker Hub.
set -euo pipefail
if [ "${1:?usage: with-cell.sh BERTH COMMAND...}" != --inside ]; then
    exec unshare --net --mount --propagation private "$0" --inside "$@"
fi
berth=$2 registry=10.83.225.11:5000 work=$(mktemp -d)
shift 2
# sysfs shows the network namespace of the process that has mounted it.
mkdir -p /run/netns /run/berth "$work/cgroup"
mount --rbind /sys/fs/cgroup "$work/cgroup"
mount -t sysfs sysfs /sys
mount --move "$work/cgroup" /sys/fs/cgroup
mount -t tmpfs tmpfs /run/netns
mount -t tmpfs tmpfs /run/berth
ip link set lo up
chmod 755 "$work"
export XDG_STATE_HOME=$work DOCKER_HOST=tcp://127.0.0.1:7111 BERTH_API=http://127.0.0.1:7101 CARGO_NET_OFFLINE=true
trap '"$berth" down || true; rm -rf --one-file-system "$work"' EXIT
"$berth" up --detach --accelerator "${BERTH_ACCELERATOR:-tcg}" --registry-mirror "http://$registry" --insecure-registry "$registry"
"$@"
