//! Command-line options that depend on the accelerator, KVM or TCG. Pure.

use berth_model::Bytes;
use berth_model::cluster::host::Accelerator;

/// Returns the number of vCPUs that QEMU provides to a guest that boots with `vcpus`.
///
/// In a machine with one vCPU, TCG translates barriers and locked instructions to plain loads and
/// stores. Virtio needs their ordering against QEMU's I/O thread. Without it, a queue can lose a
/// notification and hang forever. So such a machine gets a second vCPU, which the guest never
/// starts. Unlike an empty slot (`maxcpus`), that needs no support from the target of a migration.
pub(super) fn provided_vcpus(accelerator: Accelerator, vcpus: u64) -> u64 {
    match accelerator {
        Accelerator::Kvm => vcpus,
        Accelerator::Tcg | Accelerator::Simulated => vcpus.max(2),
    }
}

/// Returns the guest kernel's command line.
///
/// Under TCG, the kernel's timer calibration takes most of a second and gives wrong results on a
/// busy host, so the TSC frequency and loops per jiffy are passed as parameters. The host's
/// frequency `tsc_khz` applies, because a TCG guest reads the host's TSC directly.
pub fn kernel_command_line(accelerator: Accelerator, tsc_khz: Option<u64>) -> String {
    let mut line = String::from("console=ttyS0 quiet panic=-1 8250.nr_uarts=1 audit=0");
    match accelerator {
        Accelerator::Kvm => {}
        Accelerator::Tcg | Accelerator::Simulated => {
            line.push_str(
                " no_timer_check random.trust_cpu=on mitigations=off nokaslr init_on_alloc=0 \
                 i8042.noaux i8042.nokbd cryptomgr.notests",
            );
            if let Some(khz) = tsc_khz {
                // `lpj` (loops per jiffy) is the number of TSC ticks per jiffy, and a jiffy is 4 ms
                // in the guest kernel.
                line.push_str(&format!(" tsc=reliable tsc_early_khz={khz} lpj={}", khz * 4));
            }
        }
    }
    line
}

/// Selects the size of the cache in which TCG keeps translated guest code. QEMU's default, a
/// quarter of the guest's memory, would use host memory that berth does not account to any VM. When
/// the cache overflows, it is flushed and all code is translated again.
#[derive(Clone, Copy, Debug)]
pub enum TcgOptions {
    /// Translation cache size for a cold boot. Boot code is not needed again, and a typical
    /// container's code fits in 32 MiB.
    Boot,
    /// TCG translation cache size for a VM cloned from a template. Its warm-up deliberately leaves
    /// 30 MiB of translated code in the cache, and the container's own code needs additional space.
    Clone,
    /// Translation cache size for a guest with more than 1 GiB of memory, which is assumed to run
    /// large programs such as Docker Engine.
    Large(Bytes),
}

impl TcgOptions {
    pub fn of_guest(memory: Bytes) -> TcgOptions {
        if memory > Bytes::gib(1) { TcgOptions::Large(memory) } else { TcgOptions::Boot }
    }

    pub fn cache(self) -> Bytes {
        match self {
            TcgOptions::Boot => Bytes::mib(32),
            TcgOptions::Clone => Bytes::mib(64),
            TcgOptions::Large(memory) => Bytes::mib((memory.as_mib() / 12).min(256)),
        }
    }
}

pub fn accelerator(accelerator: Accelerator, tcg_options: TcgOptions) -> String {
    match accelerator {
        Accelerator::Kvm => "kvm".to_owned(),
        Accelerator::Tcg | Accelerator::Simulated => {
            format!("tcg,tb-size={}", tcg_options.cache().as_mib())
        }
    }
}
