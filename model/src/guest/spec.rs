//! The container description that a guest agent receives: process, mounts and NICs.

use super::Capabilities;
use crate::container::confinement::{Confinement, Limits, Ulimit};
use crate::container::health::HealthCheck;
use crate::ids::ContainerId;
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// All that an agent needs to run a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestSpec {
    pub container: ContainerId,
    /// Offline inspection: the files are available to guest operations, but the container's process
    /// does not run.
    pub visit: bool,
    pub hostname: String,
    /// May be empty.
    pub domain_name: String,
    /// virtio-blk serials, at most 20 bytes each.
    pub base_serial: String,
    pub delta_serial: String,
    pub process: ProcessSpec,
    /// `None`: only the loopback interface, and what `SetNics` says.
    pub network: Option<GuestNetwork>,
    /// `(name, address)`, further lines of /etc/hosts.
    pub extra_hosts: Vec<(String, String)>,
    /// Of the container's cgroup.
    pub limits: Limits,
    /// Each a [`crate::volume::Mount`]: a path that is created if missing, a volume or a device.
    pub volumes: Vec<String>,
    /// Size of /dev/shm.
    pub shm_size: Bytes,
    pub confinement: Confinement,
    pub health: Option<HealthCheck>,
    /// Hard limit of the log in bytes until `LogCredit` raises it; the process blocks there as on a
    /// full pipe.
    pub log_credit: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSpec {
    /// Entrypoint and command; not empty.
    pub arguments: Vec<String>,
    /// `NAME=value`; PATH, HOSTNAME, HOME and (with a terminal) TERM are added where missing.
    pub environment: Vec<String>,
    /// Created if missing; empty means `/`.
    pub working_directory: String,
    /// As Docker gives it: `""`, `user`, `uid`, `user:group`, `uid:gid`.
    pub user: String,
    pub capabilities: Capabilities,
    pub stdio: Stdio,
    /// Further groups by name or number.
    pub groups: Vec<String>,
    pub no_new_privileges: bool,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adjustment: i16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stdio {
    /// stdout and stderr apart; stdin is /dev/null unless open.
    Pipes { stdin: bool },
    /// A terminal, its output all in stdout. Its size may be 0 until a `Resize`.
    Terminal { stdin: bool, rows: u16, columns: u16 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNetwork {
    /// Of the interface, as QEMU was told; it becomes `eth0`.
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub prefix: u8,
    pub gateway: Option<Ipv4Addr>,
    /// 0 leaves the driver's.
    pub mtu: u32,
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
}

/// The NICs of a container on networks, and how it resolves names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNics {
    pub nics: Vec<GuestNic>,
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNic {
    /// `eth<slot>`. 0 is the machine's network device; the others are that with their slot as VLAN tag.
    pub slot: u8,
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub prefix: u8,
    pub mtu: u16,
    /// Only of the one with the default route.
    pub gateway: Option<Ipv4Addr>,
    /// With its prefix.
    pub address6: Option<(Ipv6Addr, u8)>,
    /// As `gateway`.
    pub gateway6: Option<Ipv6Addr>,
    /// The DHCP lease of the address, which the agent renews.
    pub lease: Option<GuestLease>,
}

/// An address that a DHCP server gave for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLease {
    pub server: Ipv4Addr,
    /// From when the address was given; 0 if its agent alone knows, which had it before.
    pub seconds: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsMount {
    pub path: String,
    /// `None`: only the container's memory limit applies.
    pub size: Option<Bytes>,
    /// Permission bits, or [`Self::MODE_AS_THERE`].
    pub mode: u32,
    /// User and group of its root.
    pub owner: (u32, u32),
    /// Most files in it; `None` as for `size`.
    pub inodes: Option<u64>,
    pub read_only: bool,
    /// Programs in it may be executed, keep the rights of their mode bits, and devices work.
    pub exec: bool,
    pub suid: bool,
    pub devices: bool,
}

impl TmpfsMount {
    /// In place of permission bits: those of the directory that it hides, or open to everybody if there is
    /// none. To an agent that does not know this it is the latter always.
    pub const MODE_AS_THERE: u32 = 1 << 31 | 0o1777;

    /// As Docker mounts one of which only the path is said.
    pub fn new(path: &str) -> TmpfsMount {
        TmpfsMount {
            path: path.to_owned(),
            size: None,
            mode: TmpfsMount::MODE_AS_THERE,
            owner: (0, 0),
            inodes: None,
            read_only: false,
            exec: false,
            suid: false,
            devices: false,
        }
    }
}
