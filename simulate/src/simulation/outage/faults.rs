//! Injects the faults of the outage simulation: their kind, target and duration. Faults overlap,
//! and are biased towards hosts that take part in a migration.

use super::host::Host;
use super::world::OutageContext;
use berth_model::HostId;
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use std::ops::Range;

/// Initial period without faults, in which the cell starts its VMs.
const GRACE_MS: Millis = 8_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The host loses power, and boots when the fault ends.
    Death,
    /// The host reaches no other host and no scheduler. Datastores stay reachable, because they use
    /// a separate network.
    Cut,
    /// The host reaches other hosts but not the leader.
    Partition,
    NodeDown,
    /// The node and the keeper are killed. VMs keep running until the watchdog resets the host.
    KeeperDown,
    /// Nothing executes on the host, but its clock keeps running.
    Stall,
    /// The host's I/O to this datastore fails or hangs.
    Store {
        datastore: usize,
        hangs: bool,
    },
    LeaderLost,
    /// The leader keeps its leadership, but no node can reach it.
    LeaderBlocked,
    LeaderStalled,
}

#[derive(Default)]
pub struct Faults {
    pub count: u64,
    /// The active faults, each with its host and end time. Leader faults have no host.
    active: Vec<(Option<HostId>, Fault, Millis)>,
}

/// The faults that currently affect the leader.
#[derive(Clone, Copy)]
pub struct LeaderFaults {
    pub is_vacant: bool,
    pub is_blocked: bool,
    pub is_stalled: bool,
}

impl Faults {
    pub fn for_host(&self, host: HostId) -> Vec<Fault> {
        self.active
            .iter()
            .filter(|(on, ..)| *on == Some(host))
            .map(|(_, fault, _)| *fault)
            .collect()
    }

    pub fn leader_faults(&self) -> LeaderFaults {
        let has = |wanted| self.active.iter().any(|(_, fault, _)| *fault == wanted);
        LeaderFaults {
            is_vacant: has(Fault::LeaderLost),
            is_blocked: has(Fault::LeaderBlocked),
            is_stalled: has(Fault::LeaderStalled),
        }
    }

    /// Ends expired faults, and randomly injects new faults.
    pub fn update(&mut self, hosts: &[Host], fleet: &Fleet, context: &mut OutageContext) {
        self.active.retain(|(host, fault, until)| {
            // When the fault-free phase begins, all faults end early except power-off faults. Those
            // last their full duration, because the host may have been switched off on purpose.
            let is_active = context.now < *until && (!context.is_calm || *fault == Fault::Death);
            if !is_active {
                context.record("over", || format!("{fault:?} {host:?}"));
            }
            is_active
        });
        if context.now < GRACE_MS {
            return;
        }
        if context.fault_chance(15) {
            self.inject_random(hosts, context);
        }
        for migration in fleet.migrations() {
            let ends = [migration.from, migration.to];
            if context.fault_chance(8) {
                let victims =
                    [&ends[..1], &ends[1..], &ends[..]][context.rng.within(0..3) as usize];
                victims.iter().for_each(|host| self.inject_on_host(*host, context));
            } else if context.fault_chance(2) {
                self.begin(None, Fault::LeaderLost, 500..8_000, context);
            }
        }
    }

    pub fn begin(
        &mut self,
        host: Option<HostId>,
        fault: Fault,
        duration: Range<Millis>,
        context: &mut OutageContext,
    ) {
        let ms = context.rng.within(duration);
        context.record("fault", || format!("{fault:?} {host:?} for {ms} ms"));
        self.active.push((host, fault, context.now + ms));
        self.count += 1;
    }

    fn inject_random(&mut self, hosts: &[Host], context: &mut OutageContext) {
        let first = context.rng.within(0..hosts.len() as u64) as usize;
        let from_first = hosts.iter().cycle().skip(first).map(|host| host.hardware.id);
        match context.rng.within(0..20) {
            0 | 1 => self.begin(None, Fault::LeaderLost, 500..8_000, context),
            2 => self.begin(None, Fault::LeaderBlocked, 25_000..35_000, context),
            3 => self.begin(None, Fault::LeaderStalled, 1_000..15_000, context),
            4 => {
                let fault = [Fault::Death, Fault::Cut][context.rng.within(0..2) as usize];
                for host in from_first.take(hosts.len() / 2 + 1) {
                    self.begin(Some(host), fault, 15_000..30_000, context);
                }
            }
            5 => {
                // Cut one host off from the network, and make datastore I/O fail on all hosts, so
                // that no witness can read the isolated host's leases.
                let hangs = context.rng.permille(500);
                self.begin(Some(hosts[first].hardware.id), Fault::Cut, 20_000..40_000, context);
                for host in from_first.take(hosts.len()) {
                    for datastore in context.layout.mounts(host) {
                        let fault = Fault::Store { datastore, hangs };
                        self.begin(Some(host), fault, 22_000..26_000, context);
                    }
                }
            }
            // A fast reboot: the host is back before its lease expires, and often before it is
            // marked unresponsive.
            6 | 7 => self.begin(Some(hosts[first].hardware.id), Fault::Death, 500..9_000, context),
            _ => self.inject_on_host(hosts[first].hardware.id, context),
        }
    }

    /// Injects a random fault on a host. About a third of these faults are short: they end before
    /// or around the time at which HA would react to the fault.
    fn inject_on_host(&mut self, host: HostId, context: &mut OutageContext) {
        let ms = context.rng.within(1_000..48_000);
        let mounts = context.layout.mounts(host);
        let datastore = mounts[context.rng.within(0..mounts.len() as u64) as usize];
        let hangs = context.rng.permille(500);
        let store = |datastore| Fault::Store { datastore, hangs };
        let faults = match context.rng.within(0..11) {
            0 | 1 => vec![Fault::Death],
            2 => vec![Fault::Cut],
            3 | 4 => [Fault::Cut].into_iter().chain(mounts.into_iter().map(store)).collect(),
            5 => vec![Fault::Cut, store(datastore)],
            6 => vec![Fault::Partition],
            7 => vec![Fault::NodeDown],
            8 => vec![Fault::KeeperDown],
            9 => vec![Fault::Stall],
            _ => vec![store(datastore)],
        };
        for fault in faults {
            self.begin(Some(host), fault, ms..ms + 2_000, context);
        }
    }
}
