//! Why a container VM could not be placed: a count per filter and a reason per host.

use crate::ids::{DatastoreId, HostId, RuleId};
use crate::rejection::QuotaKind;
use crate::units::{Bytes, MilliCpus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The placement filters, in evaluation order. A host is counted under the first filter that
/// refuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Filter {
    Availability,
    Rules,
    Capacity,
    Datastores,
    Networks,
    /// The filter that refuses a placement that would exceed the endpoint's quota.
    Quota,
    /// The filter that refuses a placement that would use capacity that the cluster reserves for
    /// failover.
    Admission,
}

impl Filter {
    pub const ALL: [Filter; 7] = [
        Filter::Availability,
        Filter::Rules,
        Filter::Capacity,
        Filter::Datastores,
        Filter::Networks,
        Filter::Quota,
        Filter::Admission,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Filter::Availability => "availability",
            Filter::Rules => "rules",
            Filter::Capacity => "capacity",
            Filter::Datastores => "datastores",
            Filter::Networks => "networks",
            Filter::Quota => "quota",
            Filter::Admission => "admission",
        }
    }
}

/// Why one host does not fit a placement request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementRefusal {
    /// The host is unresponsive.
    Silent,
    Maintenance,
    OtherCluster,
    OtherHost,
    CpuShort {
        needed: MilliCpus,
        free: MilliCpus,
    },
    MemoryShort {
        needed: Bytes,
        free: Bytes,
    },
    DiskShort {
        needed: Bytes,
        free: Bytes,
    },
    /// The host cannot reach the required datastore.
    DatastoreUnreachable {
        datastore: DatastoreId,
    },
    /// The host cannot reach any datastore.
    NoDatastore,
    /// The host cannot reach any datastore that holds the image.
    ImageUnreachable,
    /// The host lacks a label that the request requires.
    LabelMissing {
        name: String,
        value: String,
    },
    /// A required rule would be violated.
    RuleBroken {
        rule: RuleId,
        name: String,
        kind: String,
    },
    /// The host has too little memory left to guarantee the VM's memory reservation. Memory
    /// reservations are never overcommitted.
    ReservationShort {
        needed: Bytes,
        free: Bytes,
    },
    ResourceShort {
        name: String,
        needed: u64,
        free: u64,
    },
    /// The host has too few NUMA nodes with enough free capacity, or does not support NUMA binding.
    NumaShort {
        needed: u8,
        fitting: u8,
    },
    /// The request sets CPU or memory shares (relative weights between VMs), which the host's node
    /// cannot apply.
    NoShares,
    NetworkUnreachable {
        network: String,
    },
    /// The host reaches no datastore that has the labels or storage class required for `disk` and
    /// also satisfies the placement rules.
    NoSuchDatastore {
        disk: String,
    },
    QuotaExceeded {
        what: QuotaKind,
        limit: u64,
        used: u64,
        needed: u64,
    },
    /// The host is reserved for failover.
    FailoverHost,
    /// After this placement, the cluster's remaining capacity would be too small to restart the VMs
    /// of the hosts in `lost` if those hosts failed. `kept` is a text that describes the shortfall.
    FailoverShort {
        lost: Vec<HostId>,
        kept: String,
    },
    /// The datastore accepts no new disks, regardless of its capacity.
    DatastoreClosed {
        /// The datastore's name.
        datastore: String,
        reason: ClosedReason,
    },
}

/// Why a datastore accepts no new disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ClosedReason {
    #[error("is in maintenance; end the maintenance, or use another datastore")]
    Maintenance,
    #[error("has no free space; delete some data, or use another datastore")]
    Full,
    #[error("is reported as slow; wait until it recovers, or use another datastore")]
    Slow,
}

impl PlacementRefusal {
    pub const fn filter(&self) -> Filter {
        match self {
            PlacementRefusal::Silent | PlacementRefusal::Maintenance => Filter::Availability,
            PlacementRefusal::OtherCluster
            | PlacementRefusal::OtherHost
            | PlacementRefusal::LabelMissing { .. }
            | PlacementRefusal::RuleBroken { .. } => Filter::Rules,
            PlacementRefusal::CpuShort { .. }
            | PlacementRefusal::MemoryShort { .. }
            | PlacementRefusal::ReservationShort { .. }
            | PlacementRefusal::ResourceShort { .. }
            | PlacementRefusal::NumaShort { .. }
            | PlacementRefusal::NoShares => Filter::Capacity,
            PlacementRefusal::NetworkUnreachable { .. } => Filter::Networks,
            PlacementRefusal::QuotaExceeded { .. } => Filter::Quota,
            PlacementRefusal::FailoverHost | PlacementRefusal::FailoverShort { .. } => {
                Filter::Admission
            }
            PlacementRefusal::NoSuchDatastore { .. }
            | PlacementRefusal::DatastoreClosed { .. }
            | PlacementRefusal::DiskShort { .. }
            | PlacementRefusal::DatastoreUnreachable { .. }
            | PlacementRefusal::NoDatastore
            | PlacementRefusal::ImageUnreachable => Filter::Datastores,
        }
    }
}

impl fmt::Display for PlacementRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlacementRefusal::Silent => f.write_str("the host is unresponsive"),
            PlacementRefusal::Maintenance => f.write_str("the host is in maintenance"),
            PlacementRefusal::OtherCluster => f.write_str("the host is in another cluster"),
            PlacementRefusal::OtherHost => f.write_str("the request is pinned to another host"),
            PlacementRefusal::CpuShort { needed, free } => {
                write!(f, "{needed} needed, {free} free")
            }
            PlacementRefusal::MemoryShort { needed, free } => {
                write!(f, "{} of memory needed, {free} free", needed.rounded_up())
            }
            PlacementRefusal::DiskShort { needed, free } => {
                write!(f, "{} of disk needed, {free} free", needed.rounded_up())
            }
            PlacementRefusal::DatastoreUnreachable { datastore } => {
                write!(f, "the host cannot reach {datastore}")
            }
            PlacementRefusal::NoDatastore => f.write_str("the host cannot reach any datastore"),
            PlacementRefusal::ImageUnreachable => {
                f.write_str("the host cannot reach a datastore that has the image")
            }
            PlacementRefusal::LabelMissing { name, value } => {
                write!(f, "the host has no label {name}={value}")
            }
            PlacementRefusal::RuleBroken { name, kind, .. } => {
                write!(f, "rule {name} ({kind}) would be violated")
            }
            PlacementRefusal::ReservationShort { needed, free } => {
                let needed = needed.rounded_up();
                write!(f, "{needed} of reserved memory needed, {free} unreserved")
            }
            PlacementRefusal::ResourceShort { name, needed, free } => {
                write!(f, "{needed} of {name} needed, {free} free")
            }
            PlacementRefusal::NumaShort { needed, fitting } => {
                write!(
                    f,
                    "{needed} NUMA nodes with enough free capacity needed, {fitting} available"
                )
            }
            PlacementRefusal::NoShares => {
                f.write_str("the host cannot apply CPU or memory shares (no cgroups)")
            }
            PlacementRefusal::NetworkUnreachable { network } => {
                write!(f, "the host cannot reach network {network}")
            }
            PlacementRefusal::NoSuchDatastore { disk } => {
                write!(f, "the host cannot reach a suitable datastore for the {disk} disk")
            }
            PlacementRefusal::QuotaExceeded { what, limit, used, needed } => {
                let [used, needed] = [used, needed].map(|amount| what.amount(*amount));
                let limit = what.limit(*limit);
                write!(f, "the endpoint's quota is {limit}: {used} in use, {needed} requested")
            }
            PlacementRefusal::FailoverHost => f.write_str("the host is reserved for failover"),
            PlacementRefusal::FailoverShort { kept, .. } => f.write_str(kept),
            PlacementRefusal::DatastoreClosed { datastore, reason } => {
                write!(f, "datastore {datastore} {reason}")
            }
        }
    }
}

/// Why no host fits a placement request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// Number of hosts that were evaluated.
    pub considered: u32,
    /// Number of hosts that each placement filter refused. The counts sum to `considered`, the
    /// number of hosts that were evaluated.
    pub refused: BTreeMap<Filter, u32>,
    /// The individual refusals of up to `HOSTS_MAX` hosts.
    pub hosts: Vec<(HostId, PlacementRefusal)>,
    /// The smallest change to the request or the cluster that would let the request be placed, if
    /// such a change was found.
    pub relaxation: Option<Relaxation>,
}

impl Explanation {
    /// Maximum number of hosts for which an explanation stores the individual reason for refusal.
    /// The counts per filter still cover all hosts.
    pub const HOSTS_MAX: usize = 32;

    pub fn refuse(&mut self, host: HostId, refusal: PlacementRefusal) {
        self.considered += 1;
        *self.refused.entry(refusal.filter()).or_default() += 1;
        if self.hosts.len() < Self::HOSTS_MAX {
            self.hosts.push((host, refusal));
        }
    }

    /// Returns the refusal of the first host that passes the most filters. Hosts of other clusters come last.
    fn main_refusal(&self) -> Option<&PlacementRefusal> {
        let all = self.hosts.iter().rev().map(|(_, refusal)| refusal);
        all.max_by_key(|it| (**it != PlacementRefusal::OtherCluster, it.filter()))
    }
}

impl fmt::Display for Explanation {
    /// A summary in one line: `0 of 3 hosts fit: 3 refused by capacity; it would fit with 512 MiB
    /// less memory`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0 of {} hosts fit", self.considered)?;
        for (position, (filter, count)) in self.refused.iter().enumerate() {
            let separator = if position == 0 { ": " } else { ", " };
            write!(f, "{separator}{count} refused by {}", filter.name())?;
        }
        if let Some(relaxation) = &self.relaxation {
            write!(f, "; it would fit with {relaxation}")?;
        } else if let Some(refusal) = self.main_refusal() {
            write!(f, "; main reason: {refusal}")?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relaxation {
    LessCpu(MilliCpus),
    LessMemory(Bytes),
    LessDisk(Bytes),
    AnyHost,
    AnyCluster,
    AnyDatastore,
    /// The request would fit without this rule.
    WithoutRule(String),
    /// The request would fit with one more host in this fault domain, or anywhere if `domain` is
    /// empty.
    OneMoreHost {
        domain: String,
    },
    LessReserved(Bytes),
    LessResource {
        name: String,
        amount: u64,
    },
    /// The request would fit without NUMA binding.
    AnyNuma,
    WithoutNetwork(String),
    WithoutLabel {
        name: String,
    },
    /// The request would fit if the endpoint's quota were raised by `amount`.
    LargerQuota {
        what: QuotaKind,
        amount: u64,
    },
    /// The request would fit if the cluster reserved no failover capacity.
    WithoutAdmission,
}

impl fmt::Display for Relaxation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Relaxation::LessCpu(amount) => write!(f, "{amount} less"),
            Relaxation::LessMemory(amount) => write!(f, "{} less memory", amount.rounded_up()),
            Relaxation::LessDisk(amount) => write!(f, "{} less disk", amount.rounded_up()),
            Relaxation::AnyHost => f.write_str("any host allowed"),
            Relaxation::AnyCluster => f.write_str("any cluster allowed"),
            Relaxation::AnyDatastore => f.write_str("any datastore allowed"),
            Relaxation::WithoutRule(name) => write!(f, "rule {name} removed"),
            Relaxation::OneMoreHost { domain } if domain.is_empty() => f.write_str("one more host"),
            Relaxation::OneMoreHost { domain } => write!(f, "one more host in {domain}"),
            Relaxation::LessReserved(amount) => {
                write!(f, "{} less reserved memory", amount.rounded_up())
            }
            Relaxation::LessResource { name, amount } => write!(f, "{amount} less of {name}"),
            Relaxation::AnyNuma => f.write_str("no NUMA binding"),
            Relaxation::WithoutNetwork(name) => {
                write!(f, "network {name} removed from the request")
            }
            Relaxation::WithoutLabel { name } => {
                write!(f, "host label {name} removed from the request")
            }
            Relaxation::LargerQuota { what, amount } => {
                write!(f, "the quota raised by {}", what.limit(*amount))
            }
            Relaxation::WithoutAdmission => f.write_str("no capacity reserved for failover"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_request_reductions_and_quota_increases_are_rounded_up() {
        let cut = Bytes::mib(6553);
        assert_eq!(Relaxation::LessMemory(cut).to_string(), "6.4 GiB less memory");
        assert_eq!(Relaxation::LessDisk(cut).to_string(), "6.4 GiB less disk");
        assert_eq!(Relaxation::LessReserved(cut).to_string(), "6.4 GiB less reserved memory");
        let quota = |what, amount| Relaxation::LargerQuota { what, amount }.to_string();
        assert_eq!(quota(QuotaKind::Memory, cut.0), "the quota raised by 6.4 GiB of memory");
        assert_eq!(quota(QuotaKind::Cpu, 500), "the quota raised by 0.500 cpu");
        assert_eq!(quota(QuotaKind::Containers, 1), "the quota raised by 1 container VM");
    }

    #[test]
    fn refusal_never_displays_needed_and_free_amounts_as_equal() {
        let refusal =
            PlacementRefusal::MemoryShort { needed: Bytes::mib(6553), free: Bytes::mib(6552) };
        assert_eq!(refusal.to_string(), "6.4 GiB of memory needed, 6.3 GiB free");
        let refusal = PlacementRefusal::QuotaExceeded {
            what: QuotaKind::Memory,
            limit: Bytes::gib(2).0,
            used: Bytes::gib(1).0,
            needed: Bytes::mib(1536).0,
        };
        let expected = "the endpoint's quota is 2 GiB of memory: 1 GiB in use, 1.5 GiB requested";
        assert_eq!(refusal.to_string(), expected);
    }

    #[test]
    fn summary_gives_refusal_of_host_that_passes_most_filters() {
        let mut why = Explanation::default();
        let short = PlacementRefusal::MemoryShort { needed: Bytes::gib(2), free: Bytes::gib(1) };
        for refusal in [
            PlacementRefusal::OtherCluster,
            PlacementRefusal::Maintenance,
            PlacementRefusal::OtherHost,
            short,
        ] {
            why.refuse(HostId::from_bytes([1; 16]), refusal.clone());
            assert!(why.to_string().ends_with(&format!("main reason: {refusal}")), "{why}");
        }
    }
}
