//! Admission control with dedicated failover hosts, which accept only restarts. The VMs of any
//! other host must be restartable if that host fails.
//!
//! Restarts try the dedicated hosts first, then all other hosts. The check is the exact check of
//! [`Failover`] for one host failure. The failure of a dedicated host need not be tolerated: it
//! runs VMs only after a failover, until they move back.
//!
//! Guarantees: rejecting a placement on a dedicated host costs O(log n). Other costs are those of
//! [`Failover`].
//!
//! Does not: choose the dedicated hosts.
//!
//! Source: the "dedicated failover hosts" policy of vSphere HA, which reserves the hosts but does
//! not check that they suffice.

use std::collections::BTreeSet;

use super::shortfall::Shortfall;
use super::{Failover, Handle, Host, Slot, Tolerance, Vm};

/// Admission control that reserves hosts for restarts and checks that the capacity suffices.
#[derive(Clone, Debug)]
pub struct Dedicated {
    reserved: BTreeSet<Slot>,
    failover: Failover,
}

impl Dedicated {
    /// Creates the policy for `hosts`, indexed by slot, with the `reserved` hosts dedicated to
    /// failover. Overrides every host's `standby` flag, and clears `counted` on the reserved hosts.
    #[must_use]
    pub fn new(hosts: &[Host], reserved: BTreeSet<Slot>) -> Self {
        let numbered = hosts.iter().zip(0..);
        let hosts: Vec<Host> =
            numbered.map(|(host, slot)| with_dedicated_flags(*host, &reserved, slot)).collect();
        Self { failover: Failover::new(&hosts, Tolerance::One), reserved }
    }

    /// Checks whether the host accepts ordinary placements.
    ///
    /// # Errors
    /// Fails if the host is reserved for restarts.
    pub fn admits(&self, slot: Slot) -> Result<(), Shortfall> {
        if self.reserved.contains(&slot) { Err(Shortfall::Dedicated { slot }) } else { Ok(()) }
    }

    /// Checks whether `vm` may run on host `slot`. The host must not be reserved, and the failure
    /// of every ordinary host must stay covered.
    ///
    /// # Errors
    /// Returns the reserved host, or the failure that would not be covered.
    ///
    /// # Panics
    /// See [`Failover::would_hold`].
    pub fn would_hold(&mut self, handle: Handle, vm: &Vm, slot: Slot) -> Result<(), Shortfall> {
        self.admits(slot)?;
        self.failover.would_hold(handle, vm, slot)
    }

    /// Updates a host's capacity and flags.
    ///
    /// # Panics
    /// If the slot does not exist.
    pub fn set_host(&mut self, slot: Slot, host: Host) {
        self.failover.set_host(slot, with_dedicated_flags(host, &self.reserved, slot));
    }

    /// Returns the underlying restart planner, for recording VMs, their sets of allowed hosts and
    /// their anti-affinity groups.
    pub fn failover(&mut self) -> &mut Failover {
        &mut self.failover
    }
}

fn with_dedicated_flags(host: Host, reserved: &BTreeSet<Slot>, slot: Slot) -> Host {
    let dedicated = reserved.contains(&slot);
    Host { standby: dedicated, counted: host.counted && !dedicated, ..host }
}

#[cfg(test)]
mod tests {
    use super::super::{ANY_HOST, CpuMemory};
    use super::*;

    fn vm(cpu: u64) -> Vm {
        Vm {
            demand: CpuMemory::new(cpu, 1),
            priority: 0,
            hash: cpu << 50,
            class: ANY_HOST,
            groups: Box::new([]),
        }
    }

    #[test]
    fn dedicated_host_accepts_only_failover_restarts_and_is_their_first_choice() {
        let limit = CpuMemory::new(10, 100);
        let host = Host { limit, receives: true, counted: true, standby: false };
        let mut policy = Dedicated::new(&[host; 3], BTreeSet::from([1]));
        let refusal = policy.would_hold(7, &vm(5), 1).expect_err("host 1 is reserved");
        assert_eq!(refusal, Shortfall::Dedicated { slot: 1 });
        assert_eq!(policy.would_hold(7, &vm(5), 0), Ok(()));
        policy.failover().place(7, vm(5), 0);
        policy.failover().place(8, vm(4), 0);
        assert_eq!(policy.failover().restart_plan(&[0]), [(7, Some(1)), (8, Some(1))]);
        policy.failover().place(9, vm(10), 2);
        assert_eq!(
            policy.failover().holds(),
            Ok(()),
            "the VMs of each host fit on the dedicated host"
        );
        policy.set_host(1, Host { limit: CpuMemory::new(8, 100), ..host });
        let refusal =
            policy.failover().holds().expect_err("the VM of size 10 fits on no other host");
        let Shortfall::Loss { lost, vm, .. } = &refusal else { panic!("{refusal}") };
        assert_eq!((lost.as_slice(), *vm), ([2].as_slice(), 9));
    }
}
