//! `cargo xtask lab`: installs the package on a Debian 13 VM and runs `tests/lab/scenario.sh`
//! there.
//!
//! TCG emulates AMD's virtualisation extensions, so the lab host has KVM on any hardware. The lab
//! host has no network card, except for a link to the Ceph cluster of `--ceph`. The scenario reboots it and triggers its watchdog, so it is booted
//! repeatedly until the scenario writes a status file. The lab tests correctness, not performance.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::packages::{Apt, is_root};
use crate::process::{command, succeed};
use crate::steps::Steps;
use crate::{images, package, tools};

const BOOTS: usize = 4;
const BOOT_TIMEOUT_SECONDS: &str = "3600";

pub fn run(install: bool, dev: bool, ceph: bool) -> Result<()> {
    ensure!(is_root(), "building the lab image needs root; run this with sudo");
    let (mut steps, apt) = (Steps::new(), Apt::new(install));
    let (workspace, cache) = (Workspace::find()?, Cache::open()?);
    apt.ensure(&tools::to_run_lab())?;
    let [package, _] = package::build(install, dev)?;
    let scripts = workspace.root.join("tests/lab");
    let image = steps.step("lab image", "Debian's archive must be reachable", || {
        let script = scripts.join("image.sh");
        let entry = Path::new("lab").join(hex::encode(&Sha256::digest(fs::read(&script)?)[..8]));
        if cache.path(&entry).is_dir() {
            return Ok(cache.path(&entry));
        }
        cache.publish(&entry, |directory| succeed(command("sh").arg(&script).arg(directory)))
    })?;
    let work = workspace.target.join("lab");
    steps.step(
        "scenario",
        &format!("the console and the journal are in {}", work.display()),
        || {
            if work.exists() {
                fs::remove_dir_all(&work)?;
            }
            let (files, share) = (work.join("files"), work.join("share"));
            [&files, &share].into_iter().try_for_each(fs::create_dir_all)?;
            fs::copy(&package, files.join("berth.deb"))?;
            fs::copy(images::prepare_busybox(&cache, &apt)?, files.join("busybox.tar"))?;
            fs::copy(scripts.join("scenario.sh"), share.join("scenario.sh"))?;
            let mut format = command("mkfs.ext4");
            succeed(format.args(["-q", "-d", "files", "files.ext4", "1G"]).current_dir(&work))?;
            let mut overlay = command("qemu-img");
            overlay.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]);
            succeed(overlay.arg(image.join("root.ext4")).arg(work.join("root.qcow2")))?;
            let status = share.join("status");
            let ceph = ceph.then(|| crate::ceph::prepare(&cache, &apt)).transpose()?;
            for _ in (0..BOOTS).take_while(|_| !status.exists()) {
                boot(&image, &work, &scripts, ceph.as_deref())?;
            }
            let status = fs::read_to_string(&status).context("the scenario did not finish")?;
            ensure!(status.trim() == "0", "the scenario failed");
            fs::remove_file(work.join("root.qcow2"))?;
            Ok(())
        },
    )
}

/// Runs the lab VM until it powers off or resets. The test scenario's output is on the VM's second
/// serial port. `ceph` is the directory of Ceph's packages.
fn boot(image: &Path, work: &Path, scripts: &Path, ceph: Option<&Path>) -> Result<()> {
    let machine = "-nodefaults -no-reboot -display none -nic none -machine q35,sata=off,smbus=off \
        -accel tcg,tb-size=1024 -cpu EPYC,+svm,+npt -smp 1 -m 4096 \
        -drive file=root.qcow2,if=virtio,cache=unsafe \
        -drive file=files.ext4,format=raw,if=virtio,readonly=on \
        -virtfs local,path=share,mount_tag=lab,security_model=none \
        -device virtio-rng-pci -device i6300esb -action watchdog=reset \
        -device ipmi-bmc-sim,id=bmc -device isa-ipmi-kcs,bmc=bmc \
        -chardev file,id=console,path=console,append=on -serial chardev:console -serial stdio";
    // Raise QEMU's priority: leases and watchdogs in the lab VM expire in real time, so other work
    // on this machine must not starve it.
    let mut qemu = command("nice");
    qemu.args(["-n", "-15"]);
    if let Some(packages) = ceph {
        qemu.args(["unshare", "--net", "--mount", "bash"]).arg(scripts.join("with-ceph.sh"));
        qemu.env(crate::ceph::VARIABLE, packages);
    }
    qemu.args(["timeout", "--foreground", BOOT_TIMEOUT_SECONDS]);
    qemu.arg(image.join("qemu")).args(machine.split_whitespace());
    qemu.arg("-kernel").arg(image.join("vmlinuz")).arg("-initrd").arg(image.join("initrd.img"));
    qemu.arg("-append").arg(
        "root=/dev/vda rootfstype=ext4 rw console=ttyS0 mitigations=off panic=-1 cryptomgr.notests \
         net.ifnames=0",
    );
    let mut child = qemu.current_dir(work).stdin(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // Show stderr only on failure, because QEMU warns about every CPU feature that TCG lacks.
    let mut errors = String::new();
    child.stderr.take().context("no pipe")?.read_to_string(&mut errors)?;
    let status = child.wait()?;
    ensure!(status.success(), "the lab host exited with {status}: {errors}");
    Ok(())
}
