//! Test helpers for migrations.

use super::*;
use berth_model::availability::AvailabilityPolicy;
use berth_model::migration::{MIGRATES_LABEL, MigrationCost};
use berth_model::mobility::{Cause, MigrationMode, MigrationReason, Move};

pub fn migrating(mut facts: HostFacts) -> HostFacts {
    facts.labels.insert(MIGRATES_LABEL.to_owned(), "1".to_owned());
    facts
}

/// An operator's `Migrate` command. Each move is a container VM number and a target host number.
pub fn migrate(moves: &[(u8, u8)], mode: MigrationMode) -> CommandBody {
    let moves =
        moves.iter().map(|(n, to)| Move { container: vm_id(*n), to: host_id(*to), manner: mode });
    CommandBody::Migrate {
        moves: moves.collect(),
        reason: MigrationReason::new(Cause::Operator, "asked"),
    }
}

impl Cell {
    /// Like [`Self::shared`], at the newest feature level, with support for migration, networks and
    /// volumes.
    pub fn mobile(hosts: u8) -> Cell {
        let mut cell = Cell::new();
        cell.raise_level(FeatureLevel::NEWEST);
        for n in 1..=hosts {
            cell.host(n, Cell::mobile_facts(n));
        }
        cell.apply(new_image(&["busybox:latest"], 100)).unwrap();
        cell
    }

    pub fn mobile_facts(n: u8) -> HostFacts {
        migrating(switched(n, storing(n, &[100])))
    }

    /// Creates a container VM with these labels and a small disk, and runs it on `host`.
    pub fn run_under(&mut self, n: u8, host: u8, labels: &str) -> Epoch {
        let spec = spec(Demand { disk: Bytes::gib(1), ..demand() });
        self.create_spec(n, 100, ContainerSpec { labels: super::labels(labels), ..spec });
        self.run(n, host)
    }

    pub fn change_availability(&mut self, change: impl FnOnce(&mut AvailabilityPolicy)) {
        let mut policy = Box::new(self.fleet.availability_policy(CLUSTER).clone());
        change(&mut policy);
        self.apply_as_system(CommandBody::SetAvailability { cluster: CLUSTER, policy }).unwrap();
    }

    /// The number of the host on which container VM `n` is placed.
    pub fn host_of(&self, n: u8) -> Option<u8> {
        self.state(n).charged().map(|(host, _)| host.as_bytes()[0])
    }

    /// Reports from `host` that the open migration of container VM `n` has succeeded.
    pub fn moved(&mut self, n: u8, host: u8) -> Change {
        let number = self.fleet.migration_of(vm_id(n)).expect("an open migration").number;
        let cost = MigrationCost { total_ms: 900, downtime_ms: 30, sent: Bytes::mib(40) };
        self.observe(host, Fact::VmMoved { container: vm_id(n), number, cost })
    }

    pub fn stayed(&mut self, n: u8, host: u8) -> Change {
        let number = self.fleet.migration_of(vm_id(n)).expect("an open migration").number;
        let reason = "the link broke".to_owned();
        self.observe(host, Fact::VmStayed { container: vm_id(n), number, reason })
    }
}
