#!/bin/bash
# Runs on the lab host at each boot; see xtask/src/lab.rs. /media holds the package and an image.
# Stops at the first failed check. Writes its exit status, the journal and a process list to /lab.
set -eEuo pipefail
STATE=/var/lib/lab
LEASE=30
export DEBIAN_FRONTEND=noninteractive

finish() {
    journalctl --no-pager -o short-monotonic > /lab/journal
    ps -eo time,etime,pid,args --sort=-time > /lab/processes
    echo "$1" > /lab/status
    systemctl poweroff --force --force
}
trap '[ $BASH_SUBSHELL != 0 ] || { echo "FAILED at line $LINENO: $BASH_COMMAND"; finish 1; }' ERR
step() { echo "== $(cut -d. -f1 /proc/uptime) s: $*"; }
await() { # SECONDS COMMAND...
    local deadline=$((SECONDS + $1))
    shift
    until "$@" > /tmp/await 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*"; cat /tmp/await; return 1; }
        sleep 2
    done
}
assert_equal() { [ "$1" = "$2" ] || { echo "expected '$2', got '$1'"; return 1; }; }
next_boot() { echo "$1" > $STATE/phase; sync; }

vm() { berth get container-vm app -o json | jq -r "$1"; }
started() { docker inspect -f '{{.State.Running}} {{.State.StartedAt}}' app; }
has_restarted() { local now; now=$(started) && [[ $now == true* && $now != "$1" ]]; }
group() { echo /sys/fs/cgroup/machine.slice/berth-vms.service/berth-h?-*/berth-"$(docker inspect -f '{{.Id}}' app)"-*; }
qemu() { head -1 "$(group)/cgroup.procs"; }
metric() { curl -s 127.0.0.1:7161/metrics | grep -E "$1"; }
can_write() { timeout 100 docker exec app sh -c 'for f in /f /data/f; do dd if=/dev/urandom of=$f bs=4k count=3 conv=fsync || exit; done' 2> /dev/null; }
is_frozen() { [ "$(cat "$1/cgroup.freeze")" = 1 ]; }
is_past() { [ $SECONDS -ge "$1" ]; }
run_app() { # OPTION...
    docker run -d --pull=never --name app -v data:/data -p 8080:80 "$@" busybox \
        sh -c 'trap "echo stopped >> /data/stops; exit" TERM; httpd -h /bin; sleep 100000 & wait'
}

assert_jailed() { # PID
    local uid
    uid=$(awk '/^Uid/ { print $2 }' "/proc/$1/status")
    [ "$uid" -ge $((0x70000000)) ]
    assert_equal "$(ls "/proc/$1/root" | xargs)" 'dev etc nics'
    grep -q '^Seccomp:.2' "/proc/$1/status"
    [ "$(cat "/proc/$1/oom_score_adj")" -ge 0 ]
}

assert_template_jailed() {
    await 600 pgrep -f 'share.:true'
    local template
    template=$(pgrep -f 'share.:true')
    await 120 grep '^Uid:.[1-9]' "/proc/$template/status"
    # Pause this QEMU during the check, because it exits once the template is saved.
    kill -STOP "$template"
    assert_jailed "$template"
    kill -CONT "$template"
}

serves_http() { assert_equal "$(curl -sm 100 http://192.0.2.1:8080/busybox | md5sum)" "$(docker exec app sh -c 'md5sum < /bin/busybox')"; }
assert_vhost() {
    cat "/proc/$(qemu)"/task/*/comm | grep -c '^vhost-'
    await 300 serves_http
}

mount_nfs() {
    step 'set up an NFS 4.2 datastore as described in docs/hosts.md'
    mkdir -p /srv/shared /mnt/shared
    echo '/srv/shared 192.0.2.0/24(rw,sync,no_root_squash,no_subtree_check)' > /etc/exports
    printf '[nfsd]\ngrace-time=10\n' > /etc/nfs.conf.d/lab.conf
    echo '192.0.2.1:/srv/shared /mnt/shared nfs vers=4.2,hard,lookupcache=positive,x-systemd.after=nfs-server.service 0 0' >> /etc/fstab
    systemctl daemon-reload
    systemctl restart nfs-server
    systemctl start mnt-shared.mount
}

mount_cephfs() {
    step 'mount CephFS as described in docs/cephfs.md, with one client for each host'
    modprobe virtio_net
    ip address add 198.51.100.2/24 dev eth0
    ip link set eth0 up
    cp /lab/ceph/* /etc/ceph
    mkdir -p /mnt/shared /mnt/h2
    echo '198.51.100.1:/ /mnt/shared ceph name=h1,fs=berth,recover_session=clean,_netdev,x-systemd.automount 0 0' >> /etc/fstab
    systemctl daemon-reload
    systemctl start mnt-shared.automount
    ls /mnt/shared
    mount -t ceph 198.51.100.1:/ /mnt/h2 -o name=h2,fs=berth,recover_session=clean
    uname -r
    ceph --version
}

install() {
    step 'apt install, berth init'
    apt-get install -qy /media/berth.deb
    [ -s /usr/share/man/man1/berth-init.1.gz ]
    [ -s /usr/share/bash-completion/completions/berth ]
    # The template may be finished before `berth init` returns.
    assert_template_jailed &
    local watcher=$!
    # Nested guests take minutes to boot.
    berth init --advertise cell.example --datastore shared=/mnt/shared --watchdog /dev/watchdog \
        --set deadlines.boot_seconds=600 --set deadlines.setup_seconds=300 --set accelerator=kvm \
        --set clones.idle=1 --set clones.most=1 --set metrics_listen=127.0.0.1:7161
    # An unlimited migration saturates the one emulated CPU, and stalls every process for seconds.
    berth ha set default --lease-seconds $LEASE --migration-bandwidth 2m --migration-seconds 900 > /dev/null
    sed -i '/^silent_after_ms/d; s/^\[nodes\]$/&\nsilent_after_ms = 60000/' /etc/berth/scheduler.toml
    grep -q ^silent_after_ms /etc/berth/scheduler.toml
    step 'the QEMU that creates the template is jailed'
    wait "$watcher"
    berth doctor > /tmp/doctor
    grep 'watchdog.*IPMI' /tmp/doctor
    docker load -i /media/busybox.tar

    step 'a container is a clone, under KVM, jailed, and writes its disk and a volume on the datastore'
    await 900 metric '^berth_node_spare_machines(\{.*\})? 1'
    run_app
    journalctl -u berth-node | grep -c 'VM started as a clone'
    local pid
    pid=$(qemu)
    assert_jailed "$pid"
    ls -l "/proc/$pid/fd" | grep -c kvm-vcpu
    can_write
    berth get hosts | grep strong
    step 'the guest has SMEP and SMAP, and its memory is not mergeable'
    docker exec app grep -m 1 'smep.* smap' /proc/cpuinfo
    assert_equal "$(grep -c '^VmFlags:.* mg' "/proc/$pid/smaps")" 0
    step 'its published port works through vhost-net'
    assert_vhost

    # The host has one slow CPU, so the remaining steps use a small VM and no templates.
    step 'a container of 64 MiB boots'
    docker rm -f app
    sed -i 's/^\[clones\]$/&\nenabled = false/' /etc/berth/node.toml
    systemctl restart berth-node
    await 300 metric '^berth_node_keeper_connected.* 1'
    run_app -m 64m
    can_write
}

restart_services() {
    step 'restarting, upgrading and removing the services stops no container'
    local before pid
    before=$(started)
    pid=$(qemu)
    systemctl restart berth.target
    await 300 can_write
    apt-get remove -qy berth
    [ -s /etc/berth/node.toml ]
    [ -d /var/lib/berth/scheduler ]
    apt-get install -qy /media/berth.deb
    await 300 can_write
    assert_equal "$(started) $(qemu)" "$before $pid"
}

nfs_outage() {
    step 'an NFS outage during writes freezes the container and does not reset the host'
    local before group
    before=$(started)
    group=$(group)
    docker exec -d app sh -c 'while :; do dd if=/dev/zero of=/data/g bs=4k count=1 conv=fsync; done'
    await 60 docker exec app test -s /data/g
    nft -f - <<< 'table inet lab { chain in { type filter hook input priority 0; tcp dport 2049 drop; }; }'
    await $((LEASE + 30)) is_frozen "$group"
    # Extend the outage: a wrongly triggered watchdog would reset the host within the lease time.
    await $((LEASE + 10)) is_past $((SECONDS + LEASE / 2))
    nft delete table inet lab
    await 400 can_write
    assert_equal "$(started)" "$before"

    step 'after the server has expired its locks, the container is restarted with working disks'
    for client in /proc/fs/nfsd/clients/*/ctl; do echo expire > "$client"; done
    await 900 has_restarted "$before"
    await 300 can_write
    berth incident list | grep 'datastore-lost.* 1 / 1'
}

ceph_eviction() {
    step 'after its client is evicted, the container is restarted with its synced data'
    local before
    before=$(started)
    docker exec app sh -c 'echo kept > /data/kept && sync'
    docker exec -d app sh -c 'while sleep 1; do dd if=/dev/zero of=/data/g bs=4k count=1 conv=fsync; done'
    ceph tell mds.berth:0 client evict auth_name=h1
    await 900 has_restarted "$before"
    await 300 can_write
    assert_equal "$(docker exec app cat /data/kept)" kept
    berth incident list | grep 'datastore-lost.* 1 / 1'
}

reboot_host() {
    step 'a reboot stops the container gracefully'
    started > $STATE/started
    next_boot rebooted
    systemctl reboot
}

after_reboot() {
    step 'the container restarts after the reboot'
    await 900 has_restarted "$(cat $STATE/started)"
    await 300 can_write
    assert_equal "$(docker exec app cat /data/stops)" stopped
    assert_jailed "$(qemu)"
}

migrate() { # MOUNT_OF_THE_SECOND_NODE
    step 'a second node joins, and the container migrates live under KVM'
    # Only one node in a network namespace can use the driver `kernel`.
    ip netns add h2
    ip link add h2 up type veth peer name cell netns h2
    ip route add 192.0.2.2 dev h2 src 192.0.2.1
    ip -n h2 -batch - <<< $'link set lo up\nlink set cell up\naddress add 192.0.2.2/24 dev cell'
    nsenter --net=/run/netns/h2 berth join cell.example --token "$(berth token create h2 --join node)" --name h2 --root /h2 --port-base 7200 \
        --datastore "shared=$1" --set clones.enabled=false --set accelerator=kvm \
        --set deadlines.boot_seconds=600 --set network_driver=kernel --no-start
    for role in node switch keeper; do
        systemd-run -q -u h2-$role --slice berth.slice -p KillMode=process -p NetworkNamespacePath=/run/netns/h2 -p PrivateMounts=no \
            berth $role --config /h2/etc/berth/$role.toml
    done
    await 300 sh -c 'berth get hosts | grep "^h2 .* connected"'
    local before
    before=$(started)
    for host in h2 h1; do
        berth migrate app --to $host
        assert_equal "$(vm .host) $(started)" "$host $before"
        await 120 can_write
        assert_vhost
    done
    ls -l "/proc/$(qemu)/fd" | grep -c kvm-vcpu
    systemctl stop h2-node h2-switch h2-keeper
}

hang_keeper() { # NEXT_PHASE
    step 'the watchdog resets the host when its keeper hangs'
    started > $STATE/started
    next_boot "$1"
    systemctl kill --signal=STOP berth-keeper
    await $((LEASE + 20)) false
}

after_reset() {
    step 'the container restarts after the reset, which did not stop it gracefully'
    await 900 has_restarted "$(cat $STATE/started)"
    await 300 can_write
    assert_equal "$(docker exec app cat /data/stops)" stopped
    can_write
}

use_i6300esb() {
    step 'stopping the keeper disarms the BMC watchdog, and the restarted keeper uses i6300esb'
    modprobe i6300esb
    sed -i "s|/dev/watchdog|/dev/$(ls /sys/class/watchdog)|" /etc/berth/keeper.toml
    systemctl restart berth-keeper
    await $((LEASE + 30)) is_past $((SECONDS + LEASE + 5))
    berth get hosts | grep strong
}

mkdir -p $STATE
phase=$(cat $STATE/phase 2> /dev/null || if [ -d /lab/ceph ]; then echo ceph; else echo first; fi)
# An unexpected reset fails the scenario at the next boot. Steps that expect a reboot overwrite this phase.
next_boot unexpected
case $phase in
ceph) mount_cephfs; install; migrate /mnt/h2; ceph_eviction; step 'all checks passed'; finish 0 ;;
first) mount_nfs; install; restart_services; nfs_outage; reboot_host ;;
rebooted) after_reboot; migrate /mnt/shared; hang_keeper reset ;;
reset) after_reset; use_i6300esb; hang_keeper reset-again ;;
reset-again) step 'all checks passed'; finish 0 ;;
*) echo 'FAILED: the host was reset'; finish 1 ;;
esac
