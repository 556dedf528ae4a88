#!/bin/bash
# Runs the lab host's QEMU beside a Ceph cluster, and gives it a network card that reaches only that cluster.
# usage: with-ceph.sh QEMU ARGUMENT...     in the lab's directory, and in new network and mount namespaces
set -euo pipefail
cluster() { bash "$(dirname "$0")/../suites/ceph.sh" ceph "$@"; }
ip link set lo up
ip tuntap add ceph mode tap
ip address add 198.51.100.1/24 dev ceph
ip link set ceph up
trap 'cluster down' EXIT
cluster up 198.51.100.1
mkdir -p share/ceph
printf '[global]\nmon host = 198.51.100.1\n' > share/ceph/ceph.conf
cp ceph/keyring share/ceph/ceph.client.admin.keyring
for host in h1 h2; do cluster key $host > share/ceph/ceph.client.$host.keyring; done
"$@" -netdev tap,id=ceph,ifname=ceph,script=no,downscript=no -device virtio-net-pci,netdev=ceph,romfile=
