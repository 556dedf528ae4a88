//! The reason for a refusal by admission control: which capacity is reserved, and for what.
//!
//! It is plain data over slots and handles. The caller adds the names of hosts and VMs.

use std::fmt;

use super::capacity::CpuMemory;
use super::{Handle, Slot};

/// The failover capacity that a refused placement would consume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shortfall {
    /// The restart plan for the loss of these hosts cannot place all their VMs.
    Loss {
        /// The lost hosts: one, or two if two failures are tolerated.
        lost: Vec<Slot>,
        /// Number of VMs that could not be restarted after the host loss. `missing` is their total
        /// demand.
        vms: u32,
        missing: CpuMemory,
        /// The first VM, in restart order, that would find no host. `needs` is its demand.
        vm: Handle,
        needs: CpuMemory,
    },
    /// The placement would use the percentage of the cluster that is reserved for failover.
    Percentage {
        dimension: Dimension,
        /// Percentage of the cluster's capacity (`total`) that is reserved for failover. The other
        /// fields are in mCPU or bytes.
        kept_percent: u8,
        total: u64,
        kept: u64,
        /// Free capacity of the cluster outside the failover reserve, before the requested VM is
        /// added.
        free: u64,
        wanted: u64,
    },
    /// The placement would use the slots that are reserved for the failure of the largest hosts.
    Slots {
        /// Number of host failures to tolerate, assuming that the largest hosts fail. `kept` is the
        /// total number of slots on those hosts.
        hosts: u32,
        kept: u64,
        /// CPU and memory of one slot, the unit in which the slot policy counts capacity. If the
        /// size follows the largest VM, the requested VM counts too.
        size: CpuMemory,
        total: u64,
        /// Number of slots that would be in use, including the requested VM.
        used: u64,
    },
    /// The host is reserved for restarts and accepts no other placement.
    Dedicated { slot: Slot },
}

/// The resource that the percentage policy found insufficient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dimension {
    Cpu,
    Memory,
}

impl fmt::Display for Dimension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cpu => "cpu (thousandths of a core)",
            Self::Memory => "memory (bytes)",
        })
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loss { lost, vms, missing, vm, needs } => {
                f.write_str(if lost.len() == 1 {
                    "the loss of host"
                } else {
                    "the loss of hosts"
                })?;
                for (nth, slot) in lost.iter().enumerate() {
                    write!(f, "{}{slot}", if nth == 0 { " " } else { " and " })?;
                }
                write!(
                    f,
                    " would leave {vms} VM(s) without a host, {missing} in total; the first is VM \
                     {vm}, which needs {needs}"
                )
            }
            Self::Percentage { dimension, kept_percent, total, kept, free, wanted } => write!(
                f,
                "{kept_percent} percent of the cluster's {dimension} is reserved for failover \
                 ({kept} of {total}): {free} is available, {wanted} was requested"
            ),
            Self::Slots { hosts, kept, size, total, used } => write!(
                f,
                "{kept} of {total} slots of {size} are reserved for the failure of the {hosts} \
                 largest host(s): {used} slots would be in use"
            ),
            Self::Dedicated { slot } => {
                write!(f, "host {slot} is reserved for failover and accepts only restarts")
            }
        }
    }
}

impl std::error::Error for Shortfall {}
