#!/bin/sh
# Builds the lab host: Debian 13 with systemd, an NFS server, Ceph's client and the package's dependencies, but no berth.
# usage: image.sh DIRECTORY     writes root.ext4, vmlinuz, initrd.img and a `qemu` wrapper to DIRECTORY
set -eu
out=$1
root=$out/tree
host=systemd,systemd-sysv,udev,dbus,kmod,linux-image-amd64,tiny-initramfs,procps,nfs-kernel-server,ceph-common,curl,jq
dependencies=qemu-system-x86,qemu-utils,e2fsprogs,iproute2,xz-utils,ca-certificates,docker-cli,nfs-common,nftables
mmdebstrap --variant=apt --include="$host,$dependencies" --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' trixie "$root"

echo h1 > "$root/etc/hostname"
printf '127.0.0.1 localhost\n192.0.2.1 h1 cell.example\n' > "$root/etc/hosts"
: > "$root/etc/resolv.conf"
printf 'kvm_amd\nipmi_si\nipmi_watchdog\n' > "$root/etc/modules-load.d/lab.conf"
# Either driver could claim /dev/watchdog before the IPMI watchdog does.
mkdir -p "$root/etc/modprobe.d"
printf 'blacklist i6300esb\nblacklist iTCO_wdt\n' > "$root/etc/modprobe.d/lab.conf"
cat > "$root/etc/fstab" <<'END'
/dev/vda / ext4 defaults 0 0
/dev/vdb /media ext4 ro 0 0
lab /lab 9p trans=virtio,version=9p2000.L 0 0
END
mkdir "$root/lab"
cat > "$root/etc/systemd/system/lab-network.service" <<'END'
[Unit]
Before=network-online.target nfs-server.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link add cell type dummy
ExecStart=ip address add 192.0.2.1/24 dev cell
ExecStart=ip link set cell up
[Install]
WantedBy=multi-user.target
END
cat > "$root/etc/systemd/system/lab.service" <<'END'
[Unit]
After=lab-network.service
RequiresMountsFor=/lab /media
[Service]
Environment=HOME=/root
ExecStart=/bin/bash /lab/scenario.sh
StandardOutput=tty
TTYPath=/dev/ttyS1
[Install]
WantedBy=multi-user.target
END
chroot "$root" systemctl enable lab.service lab-network.service
chroot "$root" systemctl disable nfs-blkmap.service
# The lab does not need these units, and they slow it down.
chroot "$root" systemctl mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer \
    e2scrub_reap.service fstrim.timer serial-getty@ttyS0.service getty@tty1.service getty-static.service \
    ldconfig.service systemd-hwdb-update.service systemd-journal-catalog-update.service

release=$(ls "$root/usr/lib/modules")
chroot "$root" mktirfs -o /boot/lab.img -m no -M no --include-modules=virtio_pci,virtio_blk,crc32c_generic,ext4 "$release"
cp "$root/boot/vmlinuz-$release" "$out/vmlinuz"
cp "$root/boot/lab.img" "$out/initrd.img"
mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$out/root.ext4" 40G

# The lab host runs under Debian 13's QEMU on any distribution. Under QEMU 7.2, it can hang while a nested guest boots.
(cd "$root" && cp -a --parents usr/bin/qemu-system-x86_64 usr/lib/x86_64-linux-gnu usr/share/qemu usr/share/seabios "$out")
cat > "$out/qemu" <<'END'
#!/bin/sh
usr=$(dirname "$0")/usr
lib=$usr/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR="$lib/qemu"
exec "$lib/ld-linux-x86-64.so.2" --library-path "$lib" "$usr/bin/qemu-system-x86_64" \
    -L "$usr/share/qemu" -L "$usr/share/seabios" "$@"
END
chmod +x "$out/qemu"
rm -rf --one-file-system "$root"
