#!/bin/bash
# run.sh PACKAGE IMAGE DIRECTORY...: runs a container from the unpacked package, with the directories hidden.
# Needs root, and its own mount and network namespaces.
set -euo pipefail
work=$(mktemp -d)
trap '"$work/usr/bin/berth" down --state "$work/state" || true; rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
dpkg-deb --extract "$1" "$work"
cp "$2" "$work/busybox.tar"
cp "$(command -v docker)" "$work/usr/bin"
shift 2
cd "$work"
for directory; do
    [ ! -d "$directory" ] || mount -t tmpfs hidden "$directory"
done
ip link set lo up
export HOME=$work PATH=$work/usr/bin:$PATH DOCKER_HOST=tcp://127.0.0.1:7111

berth up --detach --name package --state "$work/state" --isolation processes --accelerator tcg --replicas 1 --hosts 1 --spares 0 \
    --preload busybox.tar
release=$(timeout 300 docker run --rm --pull=never -m 64m busybox uname -r)
echo "the container ran on Linux ${release:?}"
grep -qF "$release" usr/lib/berth/assets/assets.json
