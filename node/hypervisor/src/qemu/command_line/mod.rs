//! Builds QEMU's command line for one container VM from a launch plan and the host's properties.
//! Pure.
//!
//! This file defines the machine. `disks`, `volumes` and `network` add their devices, and
//! `execution` adds the accelerator's options.
//!
//! Guarantees:
//! - Every path is escaped for QEMU: as JSON where QEMU accepts it, and with doubled commas
//!   elsewhere.
//! - The machine type is pinned, so a guest sees the same hardware after a restart under a newer
//!   QEMU.
//! - Device addresses never depend on which optional devices are present.
//!
//! Reading files and starting the process are left to the caller.

pub mod cpu;
mod disks;
mod execution;
mod network;
pub mod volumes;

use super::clones::TemplateKind;
use crate::{CONSOLE_FILE, LaunchPlan};
use berth_model::cluster::host::Accelerator;
use berth_model::guest::{AGENT_PORT, LOG_PORT, UNASSIGNED_MAC};
use berth_model::{Bytes, VolumeId};
pub use disks::{CONTENTS, Disk, blank};
use execution::{TcgOptions, accelerator, kernel_command_line, provided_vcpus};
pub use network::{NetworkBackend, VmNetdev};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Number of PCIe root ports, for the base disk, delta disk, NIC, volumes and later hot-plugging.
/// There is no entropy device: the node seeds a guest through its agent.
const ROOT_PORTS: u32 = 6;

/// Size of the placeholder disks of a template or spare VM. The guest reads this size at boot, so
/// it must be at least the size of any real disk attached later. A smaller real disk works, because
/// its file system records its own size.
const PLACEHOLDER_DISK_SIZE: u64 = 16 << 40;

/// Minimum VM memory for booting the compressed kernel. The compressed kernel, the decompressed
/// kernel and the initramfs must all fit in memory at once.
const COMPRESSED_KERNEL_MEMORY_MIN: Bytes = Bytes::mib(128);

/// The settings shared by every container VM of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineConfig {
    /// QEMU machine type, such as `pc-q35-7.2`.
    pub machine_type: String,
    pub accelerator: Accelerator,
    pub kernel: PathBuf,
    /// Uncompressed kernel, for VMs with too little memory to decompress `kernel`.
    pub unpacked_kernel: PathBuf,
    pub initramfs: PathBuf,
    /// Frequency of the host's TSC, which TCG guests read directly.
    pub tsc_khz: Option<u64>,
    pub user_network: UserNetwork,
    /// Whether clones have a balloon device to return freed memory, as cold-booted VMs do.
    pub clones_give_back: bool,
}

/// Controls guest access through QEMU's user-mode network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserNetwork {
    /// Guests can reach everything the node process can, including the host's loopback (as
    /// 10.0.2.2). Suitable if the node runs in its own network namespace.
    #[default]
    Open,
    /// The guest has a NIC, but no packet leaves the host. Use this if the host's loopback has
    /// services that guests must not reach.
    Restricted,
}

/// File descriptors of the listening sockets that QEMU inherits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerFds {
    pub agent: i32,
    pub monitor: i32,
    /// A second QEMU monitor socket for manual debugging, because the node occupies `monitor`.
    pub debug_monitor: i32,
}

/// The source of a VM's initial state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootSource {
    Boot,
    /// An incoming migration. `balloon` and the plan's vCPUs must match the source VM's hardware.
    /// The VM stays paused after it has received its state.
    Arrival {
        balloon: bool,
    },
}

/// Returns QEMU's arguments, without the program name. The volumes in `direct` bypass the host's
/// page cache.
pub fn arguments(
    machine: &MachineConfig,
    plan: &LaunchPlan,
    direct: &BTreeSet<VolumeId>,
    netdev: &VmNetdev,
    listeners: ListenerFds,
) -> Vec<OsString> {
    arguments_from(BootSource::Boot, machine, plan, direct, netdev, listeners)
}

/// Like [`arguments`], but the VM may receive its state from a migration instead of booting.
pub fn arguments_from(
    source: BootSource,
    machine: &MachineConfig,
    plan: &LaunchPlan,
    direct: &BTreeSet<VolumeId>,
    netdev: &VmNetdev,
    listeners: ListenerFds,
) -> Vec<OsString> {
    let mut args = QemuArguments::default();
    args.machine(
        machine,
        &plan.name(),
        (&plan.cpu_model, plan.memory),
        &plan.numa,
        TcgOptions::of_guest(plan.memory),
    );
    let vcpus = match source {
        BootSource::Boot => {
            args.kernel(machine, plan.vcpus, plan.memory);
            provided_vcpus(machine.accelerator, plan.vcpus)
        }
        BootSource::Arrival { .. } => {
            args.pair("-incoming", "defer");
            args.flag("-S");
            plan.vcpus
        }
    };
    args.processors_and_memory(vcpus, plan.memory, &plan.numa);
    args.console_and_monitors(listeners);
    args.root_ports();
    args.agent_port(listeners);
    args.log_port(&plan.log);
    if source != (BootSource::Arrival { balloon: false }) {
        args.balloon();
    }
    args.disks(plan);
    args.volumes(&plan.volumes, direct);
    args.network(machine, netdev, plan.mac());
    args.0
}

/// Returns the arguments for a minimal VM that runs only the guest agent, to test whether a guest
/// boots.
pub fn probe_arguments(machine: &MachineConfig, listeners: ListenerFds) -> Vec<OsString> {
    let mut args = QemuArguments::default();
    args.machine(
        machine,
        "berth-probe",
        ("host", COMPRESSED_KERNEL_MEMORY_MIN),
        &[],
        TcgOptions::Boot,
    );
    args.kernel(machine, 1, COMPRESSED_KERNEL_MEMORY_MIN);
    let vcpus = provided_vcpus(machine.accelerator, 1);
    args.processors_and_memory(vcpus, COMPRESSED_KERNEL_MEMORY_MIN, &[]);
    args.console_and_monitors(listeners);
    args.agent_port(listeners);
    args.0
}

/// The memory backing of a template or spare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryBacking<'a> {
    /// A shared mapping of this file, used by the VM that creates a template. Clones later map the
    /// memory that it leaves in the file.
    Written(&'a Path),
    /// A private copy-on-write mapping of this file, optionally bound to a NUMA node.
    Read(&'a Path, Option<u16>),
    /// Anonymous memory, which is saved with the rest of the VM's state.
    Saved,
    /// Anonymous memory, which is loaded from the saved state and optionally bound to a NUMA node.
    Loaded(Option<u16>),
}

/// Like [`arguments`], for a VM that is not assigned to a run: its disks are empty and it has no
/// log port. A template boots, and a spare waits for its state.
pub fn template_arguments(
    machine: &MachineConfig,
    kind: &TemplateKind,
    name: &str,
    memory: MemoryBacking<'_>,
    netdev: &VmNetdev,
    listeners: ListenerFds,
) -> Vec<OsString> {
    let mut args = QemuArguments::default();
    let tcg_options = match memory {
        MemoryBacking::Written(_) | MemoryBacking::Saved => TcgOptions::Boot,
        MemoryBacking::Read(..) => TcgOptions::Clone,
        MemoryBacking::Loaded(_) => TcgOptions::of_guest(kind.memory),
    };
    args.machine(machine, name, (&kind.cpu_model, kind.memory), &[], tcg_options);
    args.processors(provided_vcpus(machine.accelerator, kind.vcpus), 1);
    let mib = kind.memory.as_mib();
    args.pair("-m", format!("size={mib}M"));
    match memory {
        MemoryBacking::Written(_) | MemoryBacking::Saved => {
            args.kernel(machine, kind.vcpus, kind.memory);
        }
        MemoryBacking::Read(..) | MemoryBacking::Loaded(_) => args.pair("-incoming", "defer"),
    }
    match memory {
        MemoryBacking::Written(path) => args.memory_file(path, mib, true, None),
        MemoryBacking::Read(path, node) => args.memory_file(path, mib, false, node),
        MemoryBacking::Saved => args.memory_backend("ram", mib, None),
        MemoryBacking::Loaded(node) => args.memory_backend("ram", mib, node),
    }
    args.console_and_monitors(listeners);
    args.root_ports();
    args.agent_port(listeners);
    if machine.clones_give_back || !kind.shares_memory() {
        args.balloon();
    }
    for (disk, read_only) in [(Disk::Base, true), (Disk::Delta, false)] {
        args.json(
            "-blockdev",
            json!({
                "driver": "null-co", "node-name": disk.empty_node(), "size": PLACEHOLDER_DISK_SIZE,
                "read-zeroes": true, "read-only": read_only,
            }),
        );
        args.json("-device", disk.device(disk.empty_node()));
    }
    args.network(machine, netdev, UNASSIGNED_MAC);
    args.0
}

/// Returns the virtio-serial device for container output, for use on the command line or with
/// `device_add`.
pub fn log_device() -> Value {
    json!({
        "driver": "virtserialport", "id": "log-port", "bus": "serial.0", "nr": 2, "chardev": "log",
        "name": LOG_PORT,
    })
}

/// Returns the vCPU range of each guest NUMA node. vCPUs are spread evenly, and the first nodes
/// take the remainder. Some ranges are empty if there are fewer vCPUs than nodes.
pub fn processors_of_nodes(vcpus: u64, nodes: usize) -> Vec<Range<u64>> {
    let count = nodes.max(1) as u64;
    let start = |node: u64| node * (vcpus / count) + node.min(vcpus % count);
    (0..count).map(|node| start(node)..start(node + 1)).collect()
}

/// A builder for QEMU's argument list.
#[derive(Default)]
struct QemuArguments(Vec<OsString>);

impl QemuArguments {
    fn flag(&mut self, flag: &str) {
        self.0.push(flag.into());
    }

    fn pair(&mut self, flag: &str, value: impl Into<OsString>) {
        self.0.push(flag.into());
        self.0.push(value.into());
    }

    fn json(&mut self, flag: &str, value: serde_json::Value) {
        self.pair(flag, value.to_string());
    }

    fn machine(
        &mut self,
        machine: &MachineConfig,
        name: &str,
        (cpu_model, memory): (&str, Bytes),
        numa: &[u16],
        tcg_options: TcgOptions,
    ) {
        self.pair("-name", format!("guest={name},process=berth-vm"));
        self.flag("-nodefaults");
        self.flag("-no-user-config");
        self.flag("-no-reboot");
        self.pair("-display", "none");
        self.pair("-accel", accelerator(machine.accelerator, tcg_options));
        // Name a single memory backend for the machine only without guest NUMA. With several NUMA
        // nodes, each `-numa` option names its own backend.
        let backend = if numa.len() > 1 { "" } else { "memory-backend=ram," };
        // `mem-merge=off` disables kernel same-page merging (KSM), which would let one tenant
        // detect the contents of another tenant's memory.
        let devices = "sata=off,smm=off,vmport=off,usb=off,mem-merge=off";
        self.pair("-machine", format!("{},{backend}{devices}", machine.machine_type));
        self.pair("-cpu", cpu::option(cpu_model) + cpu::address_bits(memory));
    }

    /// Prefers the compressed kernel, because only a self-decompressing kernel supports KASLR.
    fn kernel(&mut self, machine: &MachineConfig, vcpus: u64, memory: Bytes) {
        let is_small = memory < COMPRESSED_KERNEL_MEMORY_MIN;
        self.pair("-kernel", if is_small { &machine.unpacked_kernel } else { &machine.kernel });
        self.pair("-initrd", &machine.initramfs);
        let mut line = kernel_command_line(machine.accelerator, machine.tsc_khz);
        if provided_vcpus(machine.accelerator, vcpus) > vcpus {
            line.push_str(&format!(" nr_cpus={vcpus}"));
        }
        self.pair("-append", line);
    }

    fn processors(&mut self, vcpus: u64, sockets: u64) {
        let cores = vcpus / sockets.max(1);
        self.pair(
            "-smp",
            format!("cpus={vcpus},maxcpus={vcpus},sockets={sockets},cores={cores},threads=1"),
        );
    }

    /// `numa` lists the host NUMA nodes to bind memory to. If there are several, the guest gets as
    /// many NUMA nodes, each with a share of the vCPUs and memory.
    fn processors_and_memory(&mut self, vcpus: u64, memory: Bytes, numa: &[u16]) {
        // With several NUMA nodes, give each vCPU its own virtual CPU socket, so that no socket
        // spans two NUMA nodes.
        self.processors(vcpus, if numa.len() > 1 { vcpus } else { 1 });
        let memory = memory.as_mib();
        self.pair("-m", format!("size={memory}M"));
        if numa.len() < 2 {
            self.memory_backend("ram", memory, numa.first().copied());
            return;
        }
        let part = memory / numa.len() as u64;
        for (at, (node, range)) in
            numa.iter().zip(processors_of_nodes(vcpus, numa.len())).enumerate()
        {
            // The last NUMA node gets the remaining memory.
            let size = if at + 1 == numa.len() { memory - part * at as u64 } else { part };
            self.memory_backend(&format!("ram{at}"), size, Some(*node));
            let mut numa_option = format!("node,nodeid={at},memdev=ram{at}");
            if !range.is_empty() {
                numa_option.push_str(&format!(",cpus={}-{}", range.start, range.end - 1));
            }
            self.pair("-numa", numa_option);
        }
    }

    fn memory_backend(&mut self, id: &str, mib: u64, node: Option<u16>) {
        let mut backend = json!({ "qom-type": "memory-backend-ram", "id": id, "size": mib << 20 });
        bind(&mut backend, node);
        self.json("-object", backend);
    }

    fn memory_file(&mut self, path: &Path, mib: u64, share: bool, node: Option<u16>) {
        let mut backend = json!({
            "qom-type": "memory-backend-file", "id": "ram", "size": mib << 20,
            "mem-path": path_text(path), "share": share,
        });
        bind(&mut backend, node);
        self.json("-object", backend);
    }

    fn console_and_monitors(&mut self, listeners: ListenerFds) {
        self.pair("-chardev", format!("file,id=console,path={CONSOLE_FILE},append=on"));
        self.pair("-serial", "chardev:console");
        for (id, fd) in [("monitor", listeners.monitor), ("debug-monitor", listeners.debug_monitor)]
        {
            self.pair("-chardev", format!("socket,id={id},fd={fd},server=on,wait=off"));
            self.pair("-qmp", format!("chardev:{id}"));
        }
    }

    fn root_ports(&mut self) {
        for port in 0..ROOT_PORTS {
            self.json(
                "-device",
                json!({
                    "driver": "pcie-root-port", "id": format!("rp{port}"), "bus": "pcie.0",
                    "chassis": port + 1, "slot": port + 1, "addr": format!("{:#x}", port + 2),
                }),
            );
        }
    }

    fn agent_port(&mut self, listeners: ListenerFds) {
        self.json(
            "-device",
            json!({
                "driver": "virtio-serial-pci", "id": "serial", "bus": "pcie.0", "addr": "0x1e",
                "max_ports": 4,
            }),
        );
        self.pair("-chardev", format!("socket,id=agent,fd={},server=on,wait=off", listeners.agent));
        self.json(
            "-device",
            json!({
                "driver": "virtserialport", "bus": "serial.0", "nr": 1, "chardev": "agent",
                "name": AGENT_PORT,
            }),
        );
    }

    fn log_port(&mut self, log: &Path) {
        let mut chardev = OsString::from("file,id=log,append=on,path=");
        chardev.push(doubled_commas(log));
        self.pair("-chardev", chardev);
        self.json("-device", log_device());
    }

    /// Adds a balloon device that returns freed guest memory to the host.
    fn balloon(&mut self) {
        self.json(
            "-device",
            json!({
                "driver": "virtio-balloon-pci", "id": "balloon", "bus": "pcie.0", "addr": "0x1d",
                "free-page-reporting": true, "deflate-on-oom": true,
            }),
        );
    }
}

fn bind(backend: &mut Value, node: Option<u16>) {
    if let Some(node) = node {
        backend["host-nodes"] = json!([node]);
        backend["policy"] = json!("bind");
    }
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Converts a path for use in JSON. Lossless in practice, because option validation rejects
/// non-UTF-8 paths.
fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Escapes a path for QEMU's option syntax, where a single comma ends a value.
pub fn doubled_commas(path: &Path) -> OsString {
    path_text(path).replace(',', ",,").into()
}

#[cfg(test)]
mod tests;
