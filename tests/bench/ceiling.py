"""Measures upper bounds: berth's guest kernel and benchmark images under plain QEMU, with the fastest devices."""
import dataclasses
import json
import os
import re
import shutil
import tarfile
from pathlib import Path

from harness import Setup, daemon, ip, run

HAS_KVM = os.access("/dev/kvm", os.W_OK) and bool(re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text()))
ACCELERATOR = os.environ.get("BERTH_ACCELERATOR", "kvm" if HAS_KVM else "tcg")
INIT = """#!/busybox sh
set -e
for module in $(/busybox cat /modules/order); do /busybox insmod /modules/$module; done
/busybox mkdir -p /dev /image
/busybox mount -t devtmpfs none /dev
/busybox mount -t ext4 -o ro /dev/vda /image
/busybox mount -t proc none /image/proc
/busybox mount -t devtmpfs none /image/dev
{script}
/busybox poweroff -f
"""


def root_disk(setup: Setup, image: str) -> Path:
    disk, tree, layers = (setup.work / f"{image}.{part}" for part in ("raw", "tree", "layers"))
    if not disk.exists():
        tree.mkdir()
        with tarfile.open(setup.images / f"{image}.tar") as archive:
            archive.extractall(layers)
        for layer in json.loads((layers / "manifest.json").read_text())[0]["Layers"]:
            run("tar", "-xf", layers / layer, "-C", tree)
        run("mkfs.ext4", "-q", "-d", tree, disk, "2G")
    return disk


def qemu(setup: Setup, name: str, image: str, script: str, vcpus: int = 1) -> list[str]:
    """Returns the command line of a VM that runs `script`, with the image mounted at /image."""
    folder = setup.work / name
    folder.mkdir(exist_ok=True)
    shutil.copy(setup.busybox, folder / "busybox")
    shutil.copy(setup.assets / "initramfs.img", folder / "initramfs")
    (folder / "ceiling").write_text(INIT.format(script=script))
    (folder / "ceiling").chmod(0o755)
    run("sh", "-c", 'cd "$0" && ls busybox ceiling | ./busybox cpio -o -H newc >>initramfs', folder)
    kernel = "console=ttyS0 quiet panic=-1 rdinit=/ceiling no_timer_check tsc=reliable mitigations=off init_on_alloc=0"
    # Like berth, give TCG a second vCPU. With one, it omits the barriers that virtio needs.
    provided = vcpus if ACCELERATOR == "kvm" else max(vcpus, 2)
    return [
        *"qemu-system-x86_64 -machine q35 -m 512 -nodefaults -no-reboot -display none -serial stdio".split(),
        "-accel", ACCELERATOR, "-cpu", "host" if ACCELERATOR == "kvm" else "Nehalem", "-smp", str(provided),
        "-kernel", f"{setup.assets}/vmlinuz", "-initrd", f"{folder}/initramfs", "-append", f"{kernel} nr_cpus={vcpus}",
        "-drive", f"if=none,id=root,format=raw,readonly=on,file={root_disk(setup, image)}",
        "-device", "virtio-blk-pci,drive=root",
    ]


def tcp(setup: Setup) -> float:
    """Returns the TCP throughput in MiB/s between two VMs with taps on one bridge, without filters."""
    vhost = "on" if ACCELERATOR == "kvm" and os.path.exists("/dev/vhost-net") else "off"

    def vm(number: int, arguments: str) -> list[str]:
        ip(f"tuntap add ceiling{number} mode tap", f"link set ceiling{number} up master ceiling")
        script = f"/busybox ifconfig eth0 198.19.0.{number} up\necho booted\n/busybox chroot /image qperf {arguments}"
        return [*qemu(setup, f"vm{number}", "qperf", script),
                "-netdev", f"tap,id=nic,ifname=ceiling{number},script=no,downscript=no,vhost={vhost}",
                "-device", f"virtio-net-pci,netdev=nic,romfile=,mac=02:00:00:00:00:0{number}"]

    ip("link add ceiling up type bridge")
    with daemon(setup.work / "server.log", *vm(1, ""), ready="booted"):
        output = run(*vm(2, f"198.19.0.1 -t {setup.seconds} -uu tcp_bw"))
    ip("link del ceiling1", "link del ceiling2", "link del ceiling")
    found = re.search(r"bw += +(\d+)", output)
    if not found:
        raise RuntimeError(f"qperf failed in the guest:\n{output}")
    return int(found[1]) / 2**20


@dataclasses.dataclass
class Disk:
    """Options of a disk that bypasses the host's page cache. The defaults match a berth volume."""
    format: str = "qcow2"
    image: str = "cluster_size=64k"
    aio: str = "threads"
    device: str = "num-queues=1"
    vcpus: int = 1


FASTEST = Disk("raw", "preallocation=falloc", "native", "iothread=io")
DISK_OPTIONS = {
    "As a volume": Disk(),
    "I/O thread": Disk(device="iothread=io"),
    "Native AIO": Disk(aio="native"),
    "io_uring": Disk(aio="io_uring"),
    "Clusters of 1 MiB, with subclusters": Disk(image="cluster_size=1M,extended_l2=on"),
    "2 vCPUs, 1 queue": Disk(vcpus=2),
    "2 vCPUs, 2 queues, as a volume": Disk(vcpus=2, device="num-queues=2"),
    "Raw, I/O thread, native AIO": FASTEST,
}


def disk(setup: Setup, options: Disk) -> list[float]:
    """Returns sequential read and write MiB/s, then random 4 KiB read and write IOPS at queue depth 16 per vCPU."""
    blank, path = setup.work / "blank.raw", setup.work / "volume"
    run("mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=0", blank, "1G")
    run("qemu-img", "create", "-f", options.format, "-o", options.image, path, "1G")
    run("qemu-img", "convert", "-n", "--target-is-zero", "-f", "raw", "-O", options.format, blank, path)
    random = f"--stonewall --bs=4k --iodepth=16 --numjobs={options.vcpus}"
    fio = (f"fio --minimal --size=256M --overwrite=1 --ioengine=libaio --direct=1 --time_based --runtime={setup.seconds} "
           "--group_reporting --bs=1M --filename=/mnt/fio --name=read --rw=read --name=write --stonewall --rw=write "
           f"--name=randread --rw=randread {random} --name=randwrite --rw=randwrite {random}")
    script = f"/busybox mount -t ext4 /dev/vdb /image/mnt\n/busybox chroot /image {fio}"
    output = run(*qemu(setup, "disk", "fio", script, options.vcpus), "-object", "iothread,id=io",
                 "-drive", f"if=none,id=volume,format={options.format},cache=none,aio={options.aio},file={path}",
                 "-device", f"virtio-blk-pci,drive=volume,{options.device}")
    jobs = [line.split(";") for line in output.splitlines() if line.startswith("3;fio")]
    if len(jobs) != 4:
        raise RuntimeError(f"fio failed in the guest:\n{output}")
    # Fields 7 and 48 of fio's terse format are the read and write KiB/s. Fields 8 and 49 are the IOPS.
    return [int(jobs[0][6]) / 1024, int(jobs[1][47]) / 1024, int(jobs[2][7]), int(jobs[3][48])]
