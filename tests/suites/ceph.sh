#!/bin/bash
# A disposable CephFS on one machine, with the settings of docs/cephfs.md. Needs root.
# CEPH_PREFIX is the directory into which Debian's Ceph packages and jq were unpacked.
#
#   ceph.sh DIR up ADDRESS       start a cluster with one OSD and a standby MDS, listening only on ADDRESS
#   ceph.sh DIR key NAME         print the keyring of the client NAME
#   ceph.sh DIR mount NAME       mount it at DIR/mnt/NAME with a new ceph-fuse, replacing an earlier one
#   ceph.sh DIR signal SIG WHO   signal mds.a, client.NAME and so on
#   ceph.sh DIR ceph ARGUMENT... run `ceph` as administrator
#   ceph.sh DIR down             stop everything and delete the data
set -euo pipefail
dir=$(realpath -m "$1") verb=$2
shift 2
lib=$CEPH_PREFIX/usr/lib/x86_64-linux-gnu
export PATH=$CEPH_PREFIX/usr/bin:$PATH:/usr/sbin:/sbin PYTHONPATH=$CEPH_PREFIX/usr/lib/python3/dist-packages
export LD_LIBRARY_PATH=$lib:$lib/ceph:$CEPH_PREFIX/lib/x86_64-linux-gnu CEPH_CONF=$dir/ceph.conf

fail() { echo "ceph.sh: $*" >&2; exit 1; }
ceph() { timeout 90 ceph "$@"; }
quiet() { "$@" >>"$dir/log/setup.log" 2>&1 || fail "$* failed: $(tail -n 5 "$dir/log/setup.log")"; }
await() {
    local end=$((SECONDS + 180))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || fail "timed out: $*: $(tail -n 3 "$dir"/log/*.out)"
        sleep 0.3
    done
}
# Fails if the PID no longer belongs to this cluster.
pid_of() { local pid; pid=$(cat "$dir/run/$1.pid" 2>/dev/null) && grep -sqzxF "$CEPH_CONF" "/proc/$pid/cmdline" && echo "$pid"; }
has_ended() { ! pid_of "$1"; }
end() { local pid; if pid=$(pid_of "$1"); then kill -KILL "$pid"; await has_ended "$1"; fi; }
spawn() { # WHO PROGRAM ARGUMENT...
    setsid "$2" -f -c "$CEPH_CONF" -n "$1" "${@:3}" </dev/null >>"$dir/log/$1.out" 2>&1 &
    echo $! >"$dir/run/$1.pid"
}
is_mounted() { grep -qF " $1 " /proc/self/mountinfo; }
is_ready() {
    ceph status -f json | jq -e '.fsmap.by_rank[0].status == "up:active" and .fsmap["up:standby"] == 1 and .pgmap.bytes_avail > 0'
}
user() { quiet ceph-authtool "$dir/keyring" --gen-key -n "$@"; }

up() {
    local fsid uuid mds monitor="[v2:$1:3300,v1:$1:6789]"
    [ -z "$(ls -A "$dir" 2>/dev/null)" ] || fail "$dir is not empty"
    fsid=$(cat /proc/sys/kernel/random/uuid) uuid=$(cat /proc/sys/kernel/random/uuid)
    mkdir -p "$dir"/{run,log,mnt,data/no-modules,data/osd.0}
    # The manager answers statfs. It gets no modules, so it sends no telemetry.
    cat >"$CEPH_CONF" <<END
# ceph.sh
[global]
fsid = $fsid
mon host = $monitor
keyring = $dir/keyring
run dir = $dir/run
admin socket =
crash dir = $dir/log
log file = $dir/log/\$name.log
mon cluster log file = $dir/log/cluster.log
plugin dir = $lib/ceph
erasure code dir = $lib/ceph/erasure-code
osd class dir = $lib/rados-classes
mgr module path = $dir/data/no-modules
mgr initial modules =
auth allow insecure global id reclaim = false
osd pool default size = 1
osd pool default pg autoscale mode = off
mon warn on pool no redundancy = false
mon data avail crit = 1
[mon]
mon data = $dir/data/\$name
[mgr]
public addr = $1
mgr data = $dir/data/\$name
[mds]
public addr = $1
mds data = $dir/data/\$name
# The command tell is answered by the thread of this socket.
admin socket = $dir/run/\$name.asok
[osd]
public addr = $1
cluster addr = $1
osd data = $dir/data/\$name
bluestore block size = 40G
osd memory target = 1G
END
    # Later mounts must reach processes that have their own mount namespaces.
    mount --bind "$dir/mnt" "$dir/mnt"
    mount --make-shared "$dir/mnt"
    quiet ceph-authtool --create-keyring "$dir/keyring"
    user mon. --cap mon 'allow *'
    user client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mds 'allow *' --cap mgr 'allow *'
    user mgr.a --cap mon 'allow profile mgr' --cap osd 'allow *' --cap mds 'allow *'
    user osd.0 --cap mon 'allow profile osd' --cap mgr 'allow profile osd' --cap osd 'allow *'
    for mds in mds.a mds.b; do
        user $mds --cap mon 'allow profile mds' --cap mgr 'allow profile mds' --cap osd 'allow *' --cap mds allow
    done
    quiet monmaptool --create --fsid "$fsid" --addv a "$monitor" "$dir/data/monmap"
    quiet ceph-mon --mkfs -i a --monmap "$dir/data/monmap"
    spawn mon.a ceph-mon
    quiet ceph config set mds mds_cap_revoke_eviction_timeout 10
    quiet ceph config set mds mds_tick_interval 1
    quiet ceph config set mon mon_osd_blocklist_default_expire 315360000
    quiet ceph osd new "$uuid" 0
    quiet ceph-osd --mkfs -i 0 --osd-uuid "$uuid"
    spawn osd.0 ceph-osd
    spawn mgr.a ceph-mgr
    spawn mds.a ceph-mds
    spawn mds.b ceph-mds
    quiet ceph osd pool create metadata 8
    quiet ceph osd pool create data 8
    quiet ceph fs new berth metadata data
    await is_ready
}

key() {
    [ -s "$dir/data/$1.key" ] || quiet ceph fs authorize berth "client.$1" / rw -o "$dir/data/$1.key"
    cat "$dir/data/$1.key"
}

mount_client() {
    local point=$dir/mnt/$1
    end "client.$1"
    if is_mounted "$point"; then umount -cil "$point"; fi
    mkdir -p "$point"
    key "$1" >/dev/null
    spawn "client.$1" ceph-fuse -k "$dir/data/$1.key" "$point"
    await is_mounted "$point"
}

down() {
    local file
    [ -e "$CEPH_CONF" ] || return 0
    grep -qx '# ceph.sh' "$CEPH_CONF" || fail "$dir is not a cluster of this script"
    for file in "$dir"/run/*.pid; do end "$(basename "$file" .pid)"; done
    if is_mounted "$dir/mnt"; then umount -cil "$dir/mnt"; fi
    rm -rf --one-file-system "$dir"
}

case $verb in
up | key | ceph | down) "$verb" "$@" ;;
mount) mount_client "$@" ;;
signal) pid=$(pid_of "$2") || fail "$2 is not running"; kill "-$1" "$pid" ;;
*) fail "unknown command $verb" ;;
esac
