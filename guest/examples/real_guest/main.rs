//! Boots the agent in real guests and checks its guarantees.
//!
//! Usage: `cargo run -p berth-guest --example real_guest -- AGENT BUSYBOX WORK [CASE...]`. The
//! arguments are the static agent, the unpacked Debian package busybox-static, a directory for
//! disks and logs, and the cases to run (all by default). It needs `BERTH_ASSETS` (kernel and
//! initramfs), QEMU, squashfs-tools and e2fsprogs. It prints one line per case, and exits with 1 if
//! any case failed.
#![expect(clippy::print_stdout, reason = "a command-line tool that prints its results")]

mod cases;
mod container_options;
mod disks;
mod initramfs;
mod links;
mod machine;
mod machines;
mod qemu;
mod volumes;

use machine::Parts;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [agent, busybox, work, selected @ ..] = &arguments[..] else {
        return Err("usage: real_guest AGENT BUSYBOX WORK [CASE...]".into());
    };
    let assets = std::env::var_os("BERTH_ASSETS").map(PathBuf::from);
    let assets = assets.ok_or("BERTH_ASSETS is not set: `cargo xtask env` prints it")?;
    std::fs::create_dir_all(work)?;
    // qcow2 overlays refer to their backing files by path, so the path must be absolute.
    let work = std::fs::canonicalize(work)?;
    let (base, blank) = disks::make(&work, busybox.as_ref())?;
    let kernel = std::env::var_os("REAL_GUEST_KERNEL");
    let kernel = kernel.map_or_else(|| assets.join("vmlinuz"), PathBuf::from);
    let initramfs = assets.join("initramfs.img");
    let parts = Parts { work, kernel, initramfs, agent: agent.into(), base, blank };
    let mut failed = 0;
    let cases =
        [cases::CASES, links::CASES, machines::CASES, container_options::CASES, volumes::CASES];
    for (name, case) in cases.into_iter().flatten() {
        if !selected.is_empty() && !selected.iter().any(|one| one == name) {
            continue;
        }
        let started_at = now();
        match case(&parts) {
            Ok(note) => {
                println!("ok    {name} ({:.2} s) {note}", started_at.elapsed().as_secs_f64())
            }
            Err(error) => {
                failed += 1;
                println!("FAIL  {name}: {error}");
            }
        }
    }
    if failed > 0 {
        return Err(format!("{failed} cases failed").into());
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "measures durations and enforces deadlines")]
pub fn now() -> Instant {
    Instant::now()
}

/// Measures the host's TSC frequency. A guest under TCG reads the same counter, so it can skip its
/// own calibration.
#[expect(unsafe_code, reason = "the instruction has no safe wrapper")]
pub fn tsc_khz() -> u64 {
    static KHZ: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    *KHZ.get_or_init(|| {
        // SAFETY: every x86-64 processor supports RDTSC.
        let count = || unsafe { std::arch::x86_64::_rdtsc() };
        let (started_at, first) = (now(), count());
        while started_at.elapsed() < Duration::from_millis(50) {
            std::hint::spin_loop();
        }
        let (ticks, took) = (count() - first, started_at.elapsed());
        (u128::from(ticks) * 1_000_000 / took.as_nanos()) as u64
    })
}
