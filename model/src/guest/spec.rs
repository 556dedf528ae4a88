//! The container description that a guest agent receives: process, mounts and NICs.

use super::Capabilities;
use crate::container::confinement::{Confinement, Limits, Ulimit};
use crate::container::health::HealthCheck;
use crate::ids::ContainerId;
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Everything that the guest agent needs to run a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestSpec {
    pub container: ContainerId,
    /// Whether the VM is booted only to access a stopped container's files (an offline inspection).
    /// Guest operations can use the files, but the container's process does not run.
    pub visit: bool,
    pub hostname: String,
    /// The container's DNS domain name. May be empty.
    pub domain_name: String,
    /// virtio-blk serial of the base disk. Like `delta_serial`, at most 20 bytes.
    pub base_serial: String,
    pub delta_serial: String,
    pub process: ProcessSpec,
    /// The configuration of the VM's network device. With `None`, the guest has only the loopback
    /// interface, plus any NICs from a `SetNics` message.
    pub network: Option<GuestNetwork>,
    /// Extra `(name, address)` entries for /etc/hosts.
    pub extra_hosts: Vec<(String, String)>,
    /// The limits of the container's cgroup.
    pub limits: Limits,
    /// Encoded [`crate::volume::Mount`] values, such as a path that is created if missing, a volume
    /// or a device.
    pub volumes: Vec<String>,
    /// Size of /dev/shm.
    pub shm_size: Bytes,
    pub confinement: Confinement,
    pub health: Option<HealthCheck>,
    /// Initial size limit of the log in bytes, which `LogCredit` changes. At the limit, the process
    /// blocks as on a full pipe.
    pub log_credit: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessSpec {
    /// The entrypoint followed by the command. Must not be empty.
    pub arguments: Vec<String>,
    /// `NAME=value`; PATH, HOSTNAME, HOME and (with a terminal) TERM are added where missing.
    pub environment: Vec<String>,
    /// The process's working directory, which is created if missing. Empty means `/`.
    pub working_directory: String,
    /// Docker's user string: `""`, `user`, `uid`, `user:group` or `uid:gid`.
    pub user: String,
    pub capabilities: Capabilities,
    pub stdio: Stdio,
    /// Supplementary groups, by name or GID.
    pub groups: Vec<String>,
    pub no_new_privileges: bool,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adjustment: i16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stdio {
    /// Separate pipes for stdout and stderr. Stdin is /dev/null unless `stdin` is set.
    Pipes { stdin: bool },
    /// A terminal, whose output is all reported as stdout. The size may be 0 until the first
    /// `Resize`.
    Terminal { stdin: bool, rows: u16, columns: u16 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNetwork {
    /// The MAC address configured in QEMU. The interface with this address becomes `eth0`.
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub prefix: u8,
    pub gateway: Option<Ipv4Addr>,
    /// 0 keeps the driver's default MTU.
    pub mtu: u32,
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
}

/// A container's NICs and DNS configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNics {
    pub nics: Vec<GuestNic>,
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNic {
    /// The interface is named `eth<slot>`. Slot 0 is the VM's network device. Other slots are VLANs
    /// on that device, tagged with the slot number.
    pub slot: u8,
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub prefix: u8,
    pub mtu: u16,
    /// The IPv4 gateway. Set only on the NIC that has the default route.
    pub gateway: Option<Ipv4Addr>,
    /// The IPv6 address and its prefix length.
    pub address6: Option<(Ipv6Addr, u8)>,
    /// The IPv6 gateway. Set only on the NIC that has the default route.
    pub gateway6: Option<Ipv6Addr>,
    /// The DHCP lease of the address, which the agent renews.
    pub lease: Option<GuestLease>,
}

/// A DHCP lease on a NIC's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLease {
    pub server: Ipv4Addr,
    /// Duration of the DHCP lease, counted from when it was granted. 0 if the node does not know
    /// the duration, because the guest agent already holds and renews the lease.
    pub seconds: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsMount {
    pub path: String,
    /// Size limit of the tmpfs. With `None`, only the container's memory limit applies.
    pub size: Option<Bytes>,
    /// Permission bits, or [`Self::MODE_AS_THERE`].
    pub mode: u32,
    /// UID and GID of the mount's root directory.
    pub owner: (u32, u32),
    /// Maximum number of inodes. `None` means that only the container's memory limit applies.
    pub inodes: Option<u64>,
    pub read_only: bool,
    /// The mount option `exec`, which allows executing programs. The next two fields are the
    /// options `suid` and `dev`, which honour set-ID bits and allow device nodes.
    pub exec: bool,
    pub suid: bool,
    pub devices: bool,
}

impl TmpfsMount {
    /// Special `mode` value: inherit the mode of the covered directory, or use 1777 if there is no
    /// such directory. An older agent that does not know this value always uses 1777.
    pub const MODE_AS_THERE: u32 = 1 << 31 | 0o1777;

    /// Creates a tmpfs mount at `path` with Docker's default options.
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
