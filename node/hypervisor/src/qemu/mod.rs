//! The QEMU hypervisor: one process per container VM, each in its own session.
//!
//! | module | purpose |
//! |---|---|
//! | `options` | operator configuration |
//! | `command_line` | QEMU's arguments; pure |
//! | `clones` | VMs that start from a template instead of booting |
//! | `confinement` | NUMA binding and control groups |
//! | `jail` | the sandbox around the process |
//! | `nic_socket` | the NIC socket or tap to the host's switch |
//! | `vhost` | whether taps use vhost-net |
//! | `network_fs` | disks on a network file system |
//! | `delta` | creates delta disks from blanks |
//! | `volumes` | creates, grows and reverts volume disks |
//! | `direct_io` | direct I/O, which bypasses the host page cache |
//! | `throttle` | disk limits |
//! | `open_disk` | snapshots, backups and moves of open volume disks |
//! | `block_node` | monitor queries about such a disk |
//! | `nbd` | reads an exported disk |
//! | `storage_daemon` | opens a disk that no VM has open |
//! | `process` | spawns, finds and kills the process |
//! | `program` | runs short-lived helper programs |
//! | `start` | starts a process and connects to its monitor |
//! | `sockets` | Unix sockets under paths of any length |
//! | `qmp` | the monitor client |
//! | `running` | a running VM: process, monitor and sockets |
//! | `migration` | live migration of VM state |
//! | `mirroring`, `mirror_job` | storage migration |
//! | `kernel_image` | unpacks the guest kernel for TCG guests |
//! | `host_cpu` | detects the CPU level available to guests |
//! | `tsc` | measures the frequency of the host's time stamp counter |
//! | `probe` | tests whether KVM can run a guest |
//!
//! The guarantees of [`Hypervisor`] apply. Every launch checks that the guest kernel still exists,
//! because packages can change while a node runs.

mod block_node;
pub mod clones;
pub mod command_line;
pub mod confinement;
mod delta;
mod direct_io;
mod disk_copies;
mod disk_writer;
mod host_cpu;
pub(crate) mod jail;
mod kernel_image;
pub mod known_bugs;
mod migration;
mod mirror_job;
mod mirroring;
mod nbd;
mod network_fs;
pub mod nic_socket;
mod open_disk;
mod options;
mod probe;
pub(crate) mod process;
mod program;
pub(crate) mod qmp;
mod running;
mod sockets;
mod start;
mod storage_daemon;
mod throttle;
mod tsc;
mod vhost;
mod volumes;

pub use disk_writer::DiskWriter;
pub use host_cpu::kvm_protections;
pub use jail::check as check_jail;
pub use network_fs::check_writes;
pub use options::{AcceleratorChoice, QemuOptions};
pub use process::found as find_process;
pub use sockets::connect_to_agent;
#[doc(hidden)]
pub use volumes::snapshot_id as number_of;
pub use volumes::{from_raw, revert, snapshot_id, snapshots};

use super::{
    BootSlot, Deadlines, GuestCpu, Hypervisor, IncomingVm, LaunchError, LaunchPlan, OpenDisk,
    RunningVm, VolumeDisk,
};
use berth_model::cluster::cpu::{AUTO, CpuLevel};
use berth_model::cluster::host::Accelerator;
use berth_model::replaced_disk::HAS_DELTA_LABEL;
use berth_model::{Bytes, Shares};
use berth_node_base::syslog::SyslogOptions;
use clones::Clones;
use command_line::{BootSource, MachineConfig, NetworkBackend};
use confinement::NumaBinding;
use jail::Jail;
use qmp::Monitor;
use running::QemuVm;
use start::{
    detect_numa_error, grow_volumes_and_pin_vcpus, in_use, launch, require_base, resume_guest,
    share_disks, start, validate_disk_headers,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Timeout for reconnecting to a VM's monitor after a node restart. The monitor may still be
/// handling the previous node process's disconnect.
const MONITOR_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// File in the state directory that stores the CPU model of the last VM launched, so that a
/// restarted node prepares templates for that model. The host's own CPU level would be a wrong
/// guess if the cluster is set to an older model.
const CPU_MODEL_FILE: &str = "cpu-model";

/// This host's QEMU installation and its detected capabilities.
#[derive(Debug)]
pub struct Qemu {
    options: QemuOptions,
    version: String,
    machine: MachineConfig,
    cpu: host_cpu::HostCpu,
    /// The versioned q35 machine types that this QEMU supports.
    machine_types: Vec<String>,
    boots: Arc<Semaphore>,
    jail: Jail,
    clones: Arc<Clones>,
}

impl Qemu {
    /// Detects QEMU's version and machine types, and selects the accelerator.
    pub async fn open(mut options: QemuOptions) -> Result<Arc<Qemu>, LaunchError> {
        // Resolve the symlink that `berth assets` repoints, so that the kernel and initramfs stay a
        // matching pair until the node restarts.
        options.assets = options.assets.canonicalize().unwrap_or(options.assets);
        if options.taps {
            nic_socket::try_tap()?;
        }
        let kernel = asset(&options.assets, "kernel", "vmlinuz")?;
        let initramfs = asset(&options.assets, "initramfs", "initramfs.img")?;
        let version = version(&options.program).await?;
        let (machine_type, machine_types) = q35_types(&options.program).await?;
        let mut jail = options.jail(&version)?;
        let mut machine = MachineConfig {
            machine_type,
            accelerator: Accelerator::Tcg,
            unpacked_kernel: unpacked(&options, kernel.clone()).await,
            kernel,
            initramfs,
            tsc_khz: None,
            user_network: options.user_network,
            clones_give_back: clones::memory_release::is_possible(),
        };
        machine.accelerator = match options.accelerator {
            AcceleratorChoice::Kvm => Accelerator::Kvm,
            AcceleratorChoice::Tcg => Accelerator::Tcg,
            AcceleratorChoice::Probe => {
                probe::accelerator(&options, &machine, &jail, &version).await
            }
        };
        if machine.accelerator == Accelerator::Tcg {
            machine.kernel = machine.unpacked_kernel.clone();
        }
        if options.taps && machine.accelerator == Accelerator::Kvm {
            let log = |error: &std::io::Error| tracing::info!(%error, "QEMU copies network frames itself");
            jail.cables.vhost = vhost::check().inspect_err(log).is_ok();
        }
        machine.tsc_khz = tsc::measure_khz().await;
        let cpu = host_cpu::probe(&options.program, machine.accelerator).await?;
        tracing::info!(
            %version,
            machine = %machine.machine_type,
            accelerator = if machine.accelerator == Accelerator::Kvm { "kvm" } else { "tcg" },
            kernel = %machine.kernel.display(),
            tsc_khz = machine.tsc_khz,
            cpu = %cpu.guest.level,
            cpu_vendor = cpu.guest.vendor.as_deref(),
            "hypervisor is ready"
        );
        let boots = Arc::new(Semaphore::new(max_concurrent_boots(machine.accelerator)));
        options.disk_tools().sweep();
        let mut clones = options.clones.clone();
        if let Some(usual) = clones.usual.as_mut().filter(|usual| usual.cpu_model == AUTO) {
            let last = last_cpu_model(&options.state_directory);
            usual.cpu_model = last.unwrap_or_else(|| cpu.best_model());
        }
        storage_daemon::sweep(options.run_directory()).await;
        let clones =
            Clones::open(&options, machine.clone(), &version, jail.clone(), clones).await?;
        Ok(Arc::new(Qemu { options, version, machine, cpu, machine_types, boots, jail, clones }))
    }
    /// Waits until no more VM templates or spare VMs remain to be created. For tests and tools.
    pub async fn stocked(&self) {
        self.clones.stocked().await;
    }

    async fn start_vm(
        &self,
        machine: &MachineConfig,
        plan: &LaunchPlan,
        boot_source: BootSource,
    ) -> Result<QemuVm, LaunchError> {
        let vm = self.clone_or_boot(machine, plan, boot_source).await?;
        if let Err(error) = throttle::apply(&vm, plan).await {
            vm.power_off().await;
            vm.ended().await;
            return Err(error);
        }
        Ok(vm)
    }

    async fn clone_or_boot(
        &self,
        machine: &MachineConfig,
        plan: &LaunchPlan,
        boot_source: BootSource,
    ) -> Result<QemuVm, LaunchError> {
        let host_level = self.cpu.guest.level;
        let needed = CpuLevel::named(berth_model::cluster::cpu::split_flags(&plan.cpu_model).0);
        if let Some(needed) = needed.filter(|needed| *needed > host_level) {
            let last_words = format!(
                "the guest needs CPU level {needed}, but this host supports only {host_level}"
            );
            return Err(LaunchError::NotStarted { last_words });
        }
        let volumes = plan.volumes.iter().map(VolumeDisk::path);
        validate_disk_headers([plan.delta.clone()].into_iter().chain(volumes).collect()).await?;
        share_disks(plan).await?;
        let direct = direct_io::of(&plan.volumes).await?;
        if !plan.volumes.is_empty() {
            open_disk::link_spool(&plan.datastore, &plan.run_directory).await?;
        }
        let written = self.jail.refresh();
        written.map_err(LaunchError::io("write to the jail of", &plan.run_directory))?;
        let uplink = NetworkBackend::of(&plan.network);
        let binding = NumaBinding::to(&plan.numa)?;
        let overhead = crate::overhead(machine.accelerator);
        let (sandbox_entry, hold) =
            self.options.confiner.confine(plan, overhead, binding.as_ref()).await?;
        let sandbox_entry = self.jail.confinement(machine.user_network, uplink, sandbox_entry);
        let (program, run_directory) = (&self.options.program, &plan.run_directory);
        let cloned = match boot_source {
            BootSource::Boot => {
                self.clones.start(plan, binding.as_ref(), &sandbox_entry).await.map(Result::ok)
            }
            BootSource::Arrival { .. } => Ok(None),
        };
        match cloned {
            Ok(Some((process, monitor))) => {
                let vm = QemuVm::new(process, Some(monitor), run_directory, hold);
                return Ok(vm.with_image_tool(&self.options.image_tool));
            }
            Ok(None) => {}
            Err(error) => {
                hold.release().await;
                return Err(error);
            }
        }
        let (wire, files) = match self.jail.cables.netdev(uplink, run_directory) {
            Ok(wired) => wired,
            Err(error) => {
                hold.release().await;
                return Err(error);
            }
        };
        let (confined, timeout) = ((sandbox_entry, hold), self.options.monitor_timeout());
        let vm = launch(program, run_directory, timeout, confined, files, |listeners| {
            let mut words =
                command_line::arguments_from(boot_source, machine, plan, &direct, &wire, listeners);
            self.jail.enter(&mut words);
            words
        })
        .await
        .map_err(|error| detect_numa_error(in_use(error, &plan.delta), &plan.numa))?;
        let volumes_to_grow = match boot_source {
            BootSource::Boot => plan.volumes.as_slice(),
            // Do not grow the volumes of a VM that arrives by live migration, because the source VM
            // still has them open.
            BootSource::Arrival { .. } => &[],
        };
        if let Err(error) =
            grow_volumes_and_pin_vcpus(&vm, binding.as_ref(), plan, volumes_to_grow).await
        {
            vm.power_off().await;
            vm.ended().await;
            return Err(error);
        }
        Ok(vm.with_image_tool(&self.options.image_tool))
    }
}

#[async_trait::async_trait]
impl Hypervisor for Qemu {
    fn description(&self) -> String {
        format!("qemu {} ({})", self.version, self.machine.machine_type)
    }

    fn accelerator(&self) -> Accelerator {
        self.machine.accelerator
    }

    fn cpu(&self) -> Option<GuestCpu> {
        Some(self.cpu.guest.clone())
    }

    fn cpu_labels(&self) -> std::collections::BTreeMap<String, String> {
        self.cpu.labels()
    }

    fn modules(&self) -> Option<PathBuf> {
        Some(self.options.assets.join("modules"))
    }

    fn deadlines(&self) -> Deadlines {
        self.options.deadlines
    }

    fn log_limit(&self) -> Bytes {
        self.options.log_limit
    }

    fn output_buffer_limit(&self) -> Bytes {
        self.options.output_buffer_limit
    }

    fn syslog(&self) -> &SyslogOptions {
        &self.options.syslog
    }

    fn weighs(&self) -> bool {
        self.options.confiner.supports_weights()
    }

    async fn prepare(&self, plan: &LaunchPlan) -> Result<(), LaunchError> {
        asset(&self.options.assets, "kernel", "vmlinuz")?;
        asset(&self.options.assets, "initramfs", "initramfs.img")?;
        if !self.machine.kernel.is_file() {
            let path = self.machine.kernel.clone();
            return Err(LaunchError::AssetMissing { what: "kernel", path });
        }
        require_base(plan).await?;
        let makers = self.options.disk_tools();
        if plan.spec.labels.contains_key(HAS_DELTA_LABEL) && !delta::exists(&plan.delta).await? {
            return Err(LaunchError::DeltaMissing(plan.delta.clone()));
        }
        volumes::make(&makers, &plan.volumes).await?;
        delta::make(&makers, &plan.datastore, &plan.delta, plan.delta_size).await
    }

    fn delta_backing(&self, datastore: &Path, size: Bytes) -> Option<PathBuf> {
        Some(delta::blank(datastore, size))
    }

    async fn rebase_delta(
        &self,
        datastore: &Path,
        delta: &Path,
        old_backing: &Path,
        size: Bytes,
    ) -> Result<(), LaunchError> {
        disk_copies::rebase(&self.options.disk_tools(), datastore, [delta, old_backing], size).await
    }

    async fn boot_slot(&self) -> BootSlot {
        // Ignore the error for a closed semaphore. It is never closed, and exceeding the limit on
        // concurrent boots would only make them slower.
        BootSlot(self.boots.clone().acquire_owned().await.ok())
    }

    async fn begin_start(&self, plan: &LaunchPlan) -> crate::StartGuard {
        self.clones.begin_start(plan, self.options.deadlines.boot).await
    }

    async fn launch(&self, plan: &LaunchPlan) -> Result<Arc<dyn RunningVm>, LaunchError> {
        let vm = self.start_vm(&self.machine, plan, BootSource::Boot).await?;
        let file = self.options.state_directory.join(CPU_MODEL_FILE);
        if std::fs::read_to_string(&file).ok().as_ref() != Some(&plan.cpu_model) {
            // Ignore write errors. Without the saved CPU model, a restarted node at worst prepares
            // a VM template for the wrong model, which is never used.
            let _ = std::fs::write(file, &plan.cpu_model);
        }
        Ok(Arc::new(vm))
    }

    fn compatibility(&self) -> String {
        let MachineConfig { machine_type, accelerator, clones_give_back, .. } = &self.machine;
        // A tap offers the guest more NIC features than the switch's socket, so VMs cannot migrate
        // between hosts with different network drivers.
        let driver = if self.options.taps { "kernel" } else { "switch" };
        let balloon = if *clones_give_back { ".balloon" } else { "" };
        format!("qemu.{machine_type}.{accelerator:?}.{driver}{balloon}").to_lowercase()
    }

    async fn receive(&self, plan: &LaunchPlan, balloon: bool) -> Result<IncomingVm, LaunchError> {
        self.receive_as(plan, balloon, &self.machine.machine_type).await
    }

    async fn receive_as(
        &self,
        plan: &LaunchPlan,
        balloon: bool,
        machine_type: &str,
    ) -> Result<IncomingVm, LaunchError> {
        if !self.machine_types.iter().any(|known| known == machine_type) {
            let last_words = format!("{machine_type:?} is not a q35 machine type of this QEMU");
            return Err(LaunchError::NotStarted { last_words });
        }
        require_base(plan).await?;
        let machine =
            MachineConfig { machine_type: machine_type.to_owned(), ..self.machine.clone() };
        let marked = migration::mark_awaiting(&plan.run_directory);
        marked.map_err(LaunchError::io("write to", &plan.run_directory))?;
        let vm = self.start_vm(&machine, plan, BootSource::Arrival { balloon }).await?;
        match async { migration::listen(&vm.monitor().await?).await }.await {
            Ok(state) => Ok(IncomingVm { machine: Arc::new(vm), state }),
            Err(error) => {
                vm.cut_power().await;
                vm.ended().await;
                Err(LaunchError::Monitor(error))
            }
        }
    }

    async fn adopt(
        &self,
        run_directory: &Path,
        name: &str,
    ) -> Result<Option<Arc<dyn RunningVm>>, LaunchError> {
        let found = process::find(run_directory, name)
            .map_err(LaunchError::io("find the hypervisor of", run_directory))?;
        let Some(process) = found else {
            confinement::forget(run_directory).await;
            return Ok(None);
        };
        let connected = tokio::select! {
            connected = Monitor::connect(run_directory, MONITOR_CONNECT_TIMEOUT) => connected,
            () = process.ended() => {
                confinement::forget(run_directory).await;
                return Ok(None);
            }
        };
        let monitor = match connected {
            Ok(monitor) => Some(monitor),
            // The monitor did not respond, perhaps because the QEMU process is stopped by the
            // cgroup freezer or SIGSTOP. Adopt the process anyway: it still holds its disks, and
            // the node must be able to kill it.
            Err(error) => {
                let pid = process.pid();
                tracing::warn!(pid, %error,
                    "a hypervisor from a previous node process is not responding");
                None
            }
        };
        // Resume the adopted guest, unless it is the target of a live migration. This code cannot
        // know whether that migration was committed, so such a guest stays paused.
        if let Some(monitor) = monitor.as_ref().filter(|_| !migration::is_awaiting(run_directory)) {
            resume_guest(monitor).await;
        }
        let hold = self.options.confiner.resume(run_directory, name).await;
        let vm = QemuVm::new(process, monitor, run_directory, hold);
        Ok(Some(Arc::new(vm.with_image_tool(&self.options.image_tool))))
    }

    async fn weigh(&self, plan: &LaunchPlan, shares: Shares) {
        self.options.confiner.set_shares(&plan.run_directory, &plan.name(), shares).await;
    }

    fn expect_kind(&self, kind: &berth_model::availability::witness::MachineKind) {
        self.clones.expect_kind(kind);
    }

    async fn close(&self) {
        self.clones.close().await;
    }

    async fn open(&self, disk: &VolumeDisk) -> Result<Box<dyn OpenDisk>, LaunchError> {
        Ok(Box::new(storage_daemon::open(&self.options, &self.jail, disk).await?))
    }
}

/// Returns the maximum number of concurrent boots. A TCG boot saturates one CPU, so more boots than
/// CPUs would only delay each other and miss deadlines. A KVM boot mostly waits.
fn max_concurrent_boots(accelerator: Accelerator) -> usize {
    let processors = std::thread::available_parallelism().map_or(2, std::num::NonZero::get).max(2);
    match accelerator {
        Accelerator::Tcg | Accelerator::Simulated => processors,
        Accelerator::Kvm => processors * 4,
    }
}

/// Returns the decompressed kernel image, which boots faster, or `vmlinuz` if it cannot be
/// unpacked.
async fn unpacked(options: &QemuOptions, vmlinuz: PathBuf) -> PathBuf {
    let (source, state_directory) = (vmlinuz.clone(), options.state_directory.clone());
    let unpack_result =
        tokio::task::spawn_blocking(move || kernel_image::unpacked(&source, &state_directory));
    match unpack_result.await.map_err(std::io::Error::other).and_then(|unpack_result| unpack_result)
    {
        Ok(unpack_result) => unpack_result.unwrap_or(vmlinuz),
        Err(error) => {
            tracing::warn!(kernel = %vmlinuz.display(), %error, "cannot unpack the guest's kernel");
            vmlinuz
        }
    }
}

fn asset(assets: &Path, what: &'static str, name: &str) -> Result<PathBuf, LaunchError> {
    let path = assets.join(name);
    if path.is_file() { Ok(path) } else { Err(LaunchError::AssetMissing { what, path }) }
}

/// Returns QEMU's version, such as `7.2.22`.
pub async fn version(program: &Path) -> Result<String, LaunchError> {
    let stdout = program::output(program, "qemu-system-x86", ["--version"]).await?;
    let stdout = String::from_utf8_lossy(&stdout);
    // The output looks like `QEMU emulator version 7.2.22 (Debian …)`.
    let version = stdout.split_whitespace().nth(3).unwrap_or("of unknown version");
    Ok(version.to_owned())
}

/// Returns the CPU model of the last guest that a node with this state directory launched.
pub fn last_cpu_model(state_directory: &Path) -> Option<String> {
    let model = std::fs::read_to_string(state_directory.join(CPU_MODEL_FILE));
    model.ok().filter(|model| !model.is_empty())
}

/// Returns the versioned machine type that `q35` is an alias of, and all versioned q35 types.
async fn q35_types(program: &Path) -> Result<(String, Vec<String>), LaunchError> {
    let stdout = program::output(program, "qemu-system-x86", ["-machine", "help"]).await?;
    let stdout = String::from_utf8_lossy(&stdout);
    alias_of_q35(&stdout).map(|newest| (newest, versions_of_q35(&stdout))).ok_or_else(|| {
        LaunchError::ProgramFailed {
            program: program.display().to_string(),
            last_words: "machine type q35 is not supported".to_owned(),
        }
    })
}

fn versions_of_q35(help: &str) -> Vec<String> {
    let names = help.lines().filter_map(|line| line.split_whitespace().next());
    names.filter(|name| name.starts_with("pc-q35-")).map(str::to_owned).collect()
}

fn alias_of_q35(help: &str) -> Option<String> {
    help.lines()
        .find(|line| line.split_whitespace().next() == Some("q35"))
        .and_then(|line| line.split_once("(alias of "))
        .and_then(|(_, rest)| rest.split_once(')'))
        .map(|(name, _)| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q35_alias_resolves_to_versioned_machine_type() {
        let help = "Supported machines are:\n\
                    pc                   Standard PC (i440FX) (alias of pc-i440fx-7.2)\n\
                    q35                  Standard PC (Q35 + ICH9, 2009) (alias of pc-q35-7.2)\n\
                    pc-q35-7.2           Standard PC (Q35 + ICH9, 2009)\n";
        assert_eq!(alias_of_q35(help).as_deref(), Some("pc-q35-7.2"));
        assert_eq!(alias_of_q35("pc  Standard PC (alias of pc-i440fx-7.2)"), None);
    }

    #[test]
    fn rhel_machine_types_are_recognized() {
        let help = "q35                  RHEL-9.4.0 PC (Q35 + ICH9, 2009) (alias of pc-q35-rhel9.4.0)\n\
                    pc-q35-rhel9.4.0     RHEL-9.4.0 PC (Q35 + ICH9, 2009)\n\
                    pc-q35-rhel9.2.0     RHEL-9.2.0 PC (Q35 + ICH9, 2009)\n";
        assert_eq!(alias_of_q35(help).as_deref(), Some("pc-q35-rhel9.4.0"));
        assert_eq!(versions_of_q35(help), ["pc-q35-rhel9.4.0", "pc-q35-rhel9.2.0"]);
    }

    #[tokio::test]
    async fn missing_kernel_error_names_path_and_remedy() {
        let directory = tempfile::tempdir().unwrap();
        let options = QemuOptions::new(directory.path().into(), directory.path().into());
        let text = Qemu::open(options).await.unwrap_err().to_string();
        let path = directory.path().join("vmlinuz");
        assert!(text.contains(&path.display().to_string()), "{text}");
        assert!(text.contains("berth assets"), "{text}");
    }
}
