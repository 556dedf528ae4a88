//! Tests whether KVM works by booting a guest. The presence of the device file proves nothing.
//!
//! Guarantees:
//! - The probe finishes within a few seconds, and a hung guest is killed.
//! - The result is cached for this host boot, QEMU, guest kernel and guest agent.
//! - A failure is final only after it has occurred twice, because a busy host may miss the
//!   deadline.
//!
//! The probe does not diagnose why KVM fails.

use super::command_line::{self, MachineConfig, NetworkBackend};
use super::confinement::ConfinementGuard;
use super::jail::Jail;
use super::{QemuOptions, launch, process};
use crate::RunningVm as _;
use berth_model::cluster::host::Accelerator;
use berth_model::guest::{GuestToHost, PROTOCOL_MAX, PROTOCOL_MIN};
use berth_wire::channel::{Endpoint, TO_HOST_MESSAGE_MAX};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Minimum timeout for the test guest to boot. Under KVM, its agent responds in well under one
/// second. If a twelfth of the node's boot timeout is longer, that is used instead.
const TIMEOUT: Duration = Duration::from_secs(5);
const FILE: &str = "accelerator.json";
/// Number of failed probes after which KVM is considered broken.
const FAILURES_MAX: u32 = 2;

/// A probe result and the conditions it is valid for.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KvmProbeResult {
    #[serde(flatten)]
    grounds: KvmProbeKey,
    accelerator: Accelerator,
    /// Number of failed KVM probes with the same [`KvmProbeKey`].
    #[serde(default)]
    failures: u32,
}

/// The host boot, QEMU, guest kernel and guest agent for which a cached KVM probe result is valid.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KvmProbeKey {
    boot_id: String,
    hypervisor: String,
    kernel: Stamp,
    initramfs: Stamp,
}

impl KvmProbeResult {
    /// Returns the cached result updated with one more KVM probe. Failures accumulate only while
    /// the cache key stays the same.
    fn next(previous: Option<KvmProbeResult>, key: KvmProbeKey, works: bool) -> KvmProbeResult {
        if works {
            return KvmProbeResult { grounds: key, accelerator: Accelerator::Kvm, failures: 0 };
        }
        let previous = previous.filter(|previous| previous.grounds == key);
        let failures = previous.map_or(0, |previous| previous.failures) + 1;
        KvmProbeResult { grounds: key, accelerator: Accelerator::Tcg, failures }
    }

    /// Returns the accelerator that earlier probes settled on: KVM after one success, TCG after
    /// `FAILURES_MAX` failures. Returns `None` if another probe is needed, or if the result was
    /// cached under a different `key`.
    fn decided(&self, key: &KvmProbeKey) -> Option<Accelerator> {
        let is_final = self.accelerator == Accelerator::Kvm || self.failures >= FAILURES_MAX;
        (is_final && self.grounds == *key).then_some(self.accelerator)
    }
}

/// Size and modification time of a file, used to detect changes.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    length: u64,
    modified_ns: i64,
    modified_s: i64,
}

pub async fn accelerator(
    options: &QemuOptions,
    machine: &MachineConfig,
    jail: &Jail,
    version: &str,
) -> Accelerator {
    if std::fs::File::options().read(true).write(true).open("/dev/kvm").is_err() {
        return Accelerator::Tcg;
    }
    let file = options.state_directory.join(FILE);
    let key = KvmProbeKey {
        boot_id: process::boot_id().unwrap_or_default(),
        hypervisor: format!("{version} {}", machine.machine_type),
        kernel: stamp(&machine.kernel),
        initramfs: stamp(&machine.initramfs),
    };
    let previous = read_cached(&file);
    let decided = previous.as_ref().and_then(|previous| previous.decided(&key));
    let accelerator = match decided {
        Some(accelerator) => accelerator,
        None => {
            let works = boots_under_kvm(options, machine, jail).await;
            let result = KvmProbeResult::next(previous, key, works);
            if let Err(error) = write_cached(&file, &result) {
                // Only warn: without the cached result, the node repeats the KVM probe at its next
                // start, which takes a few seconds.
                tracing::warn!(file = %file.display(), %error,
                    "cannot cache the result of the KVM probe");
            }
            result.accelerator
        }
    };
    if accelerator == Accelerator::Tcg {
        tracing::warn!(
            file = %file.display(),
            "the test guest did not boot under KVM, so guests run under TCG, which is much slower; \
             to probe again, delete the file and restart the node, or set `accelerator = \"kvm\"`"
        );
    }
    accelerator
}

async fn boots_under_kvm(options: &QemuOptions, machine: &MachineConfig, jail: &Jail) -> bool {
    let run_directory =
        options.state_directory.join(format!("probe.{}", berth_node_base::randomness::word()));
    let answered = async {
        std::fs::create_dir_all(&run_directory).ok()?;
        let machine = MachineConfig { accelerator: Accelerator::Kvm, ..machine.clone() };
        let confinement =
            jail.confinement(machine.user_network, NetworkBackend::None, Default::default());
        let arguments = |listeners| {
            let mut arguments = command_line::probe_arguments(&machine, listeners);
            jail.enter(&mut arguments);
            arguments
        };
        let (confined, limit) =
            ((confinement, ConfinementGuard::default()), TIMEOUT.max(options.deadlines.boot / 12));
        let vm = launch(&options.program, &run_directory, limit, confined, vec![], arguments)
            .await
            .ok()?;
        let responded =
            tokio::time::timeout(limit, agent_answers(&vm)).await.is_ok_and(|responded| responded);
        vm.power_off().await;
        vm.ended().await;
        responded.then_some(())
    };
    let works = answered.await.is_some();
    if let Err(error) = std::fs::remove_dir_all(&run_directory) {
        tracing::warn!(directory = %run_directory.display(), %error,
            "cannot remove the directory of the KVM probe");
    }
    works
}

async fn agent_answers(vm: &super::QemuVm) -> bool {
    let Ok(mut stream) = vm.guest_link().await else { return false };
    let mut endpoint = Endpoint::host(PROTOCOL_MIN..=PROTOCOL_MAX);
    endpoint.reconnected(rand::random());
    let mut buffer = vec![0; 16 << 10];
    loop {
        let outgoing = endpoint.outgoing();
        let length = outgoing.len();
        if stream.write_all(outgoing).await.is_err() {
            return false;
        }
        endpoint.written(length);
        match stream.read(&mut buffer).await {
            Ok(count @ 1..) if endpoint.receive(&buffer[..count]).is_ok() => {}
            Ok(_) | Err(_) => return false,
        }
        while let Some(message) = endpoint.pop() {
            let message = berth_wire::codec::decode(&message, TO_HOST_MESSAGE_MAX);
            if matches!(message, Ok(GuestToHost::Ready { .. })) {
                return true;
            }
        }
    }
}

fn stamp(path: &Path) -> Stamp {
    use std::os::unix::fs::MetadataExt as _;
    match std::fs::metadata(path) {
        Ok(metadata) => Stamp {
            length: metadata.len(),
            modified_s: metadata.mtime(),
            modified_ns: metadata.mtime_nsec(),
        },
        Err(_) => Stamp { length: 0, modified_s: 0, modified_ns: 0 },
    }
}

fn read_cached(file: &Path) -> Option<KvmProbeResult> {
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

fn write_cached(file: &PathBuf, result: &KvmProbeResult) -> std::io::Result<()> {
    std::fs::write(file, serde_json::to_vec_pretty(result)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(boot: &str) -> KvmProbeKey {
        KvmProbeKey {
            boot_id: boot.to_owned(),
            hypervisor: "7.2".to_owned(),
            kernel: stamp(Path::new("/proc/self/exe")),
            initramfs: stamp(Path::new("/none")),
        }
    }

    #[test]
    fn cached_kvm_probe_result_is_valid_only_for_same_cache_key() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        assert_eq!(read_cached(&file), None);
        write_cached(&file, &KvmProbeResult::next(None, key("a"), true)).unwrap();
        let cached = read_cached(&file).unwrap();
        assert_eq!(cached.decided(&key("a")), Some(Accelerator::Kvm));
        assert_eq!(cached.decided(&key("b")), None);
    }

    #[test]
    fn single_kvm_probe_failure_does_not_rule_out_kvm() {
        let first = KvmProbeResult::next(None, key("a"), false);
        assert_eq!((first.accelerator, first.decided(&key("a"))), (Accelerator::Tcg, None));
        let second = KvmProbeResult::next(Some(first), key("a"), false);
        assert_eq!(second.decided(&key("a")), Some(Accelerator::Tcg));
        // A different cache key resets the failure count.
        let other = KvmProbeResult::next(Some(second), key("b"), false);
        assert_eq!(other.decided(&key("b")), None);
        let works = KvmProbeResult::next(Some(other), key("b"), true);
        assert_eq!(works.decided(&key("b")), Some(Accelerator::Kvm));
    }

    #[test]
    fn cached_kvm_failure_without_failure_count_is_probed_again() {
        let result = KvmProbeResult::next(None, key("a"), false);
        let mut json = serde_json::to_value(&result).unwrap();
        json.as_object_mut().unwrap().remove("failures");
        let previous: KvmProbeResult = serde_json::from_value(json).unwrap();
        assert_eq!(previous.decided(&key("a")), None);
    }
}
