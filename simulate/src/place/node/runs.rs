//! The VMs of a simulated node. Every order succeeds immediately.

use crate::clock;
use berth_model::assignment::Want;
use berth_model::container::Exit;
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::{Assignment, ContainerId, Epoch, Fact, Health, Report};
use std::collections::{BTreeMap, VecDeque};

/// The node's running and ended VMs, and its unacknowledged reports.
#[derive(Debug, Default)]
pub struct Runs {
    pub running: BTreeMap<ContainerId, Epoch>,
    ended: BTreeMap<ContainerId, Epoch>,
    /// The migration by which each VM last arrived.
    arrived: BTreeMap<ContainerId, MigrationNumber>,
    pub unacknowledged: VecDeque<Report>,
    last: u64,
}

impl Runs {
    /// Applies the leader's assignment of VMs to this node. Returns a new report for the leader if
    /// anything changed.
    pub fn apply_assignment(&mut self, assignment: &Assignment) -> Option<Report> {
        let mut facts = Vec::new();
        self.running.retain(|id, _| assignment.vms.contains_key(id));
        self.ended.retain(|id, _| assignment.vms.contains_key(id));
        self.arrived.retain(|id, _| assignment.vms.contains_key(id));
        for (container, order) in &assignment.vms {
            let (container, epoch) = (*container, order.epoch);
            match &order.want {
                Want::Run(run) | Want::Pause(run) => {
                    let over = self.ended.get(&container) == Some(&epoch);
                    if !over && self.running.insert(container, epoch) != Some(epoch) {
                        let started_at = clock::wall();
                        facts.push(Fact::VmStarted { container, epoch, started_at });
                        if run.spec.health.is_some() {
                            facts.push(Fact::VmChecked {
                                container,
                                epoch,
                                health: Health::Healthy,
                            });
                        }
                    }
                }
                Want::Stop { .. } => {
                    self.running.remove(&container);
                    if self.ended.insert(container, epoch) != Some(epoch) {
                        let exit = Exit { code: 0, oom_killed: false, error: String::new() };
                        let finished_at = clock::wall();
                        facts.push(Fact::VmExited { container, epoch, exit, finished_at });
                    }
                }
                // The target reports the outcome of a migration.
                Want::Send { .. } => {}
                Want::Receive { order, .. } => {
                    let number = order.number;
                    if self.arrived.insert(container, number) != Some(number) {
                        self.running.insert(container, epoch);
                        let cost = MigrationCost::default();
                        facts.push(Fact::VmMoved { container, number, cost });
                    }
                }
                Want::Discard => {
                    self.running.remove(&container);
                    facts.push(Fact::Discarded { container });
                }
            }
        }
        if facts.is_empty() {
            return None;
        }
        self.last += facts.len() as u64;
        let report = Report { last: self.last, facts };
        self.unacknowledged.push_back(report.clone());
        Some(report)
    }

    pub fn acknowledge(&mut self, last: u64) {
        while self.unacknowledged.front().is_some_and(|report| report.last <= last) {
            self.unacknowledged.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::assignment::{RunOrder, VmOrder};
    use berth_model::{DatastoreId, EndpointId, Generation, Permille};
    use std::sync::Arc;

    fn assignment(want: fn(Box<RunOrder>) -> Want) -> Assignment {
        let new = crate::synthetic::SyntheticCell::new(1, 1, Permille(500), 1).container(0);
        let datastore = DatastoreId::from_bytes([1; 16]);
        let run = RunOrder {
            name: new.name,
            spec: Arc::new(new.spec),
            image_datastore: datastore,
            cpu_model: String::new(),
            numa: Vec::new(),
            endpoint: EndpointId::SYSTEM,
            ran: false,
        };
        let order = VmOrder { epoch: Epoch(1), datastore, want: want(Box::new(run)) };
        Assignment { generation: Generation(1), vms: BTreeMap::from([(new.id, order)]) }
    }

    #[test]
    fn vm_start_is_reported_once_and_report_is_kept_until_acknowledged() {
        let mut runs = Runs::default();
        let run = assignment(Want::Run);
        let report = runs.apply_assignment(&run).unwrap();
        assert!(matches!(report.facts[..], [Fact::VmStarted { .. }]));
        assert_eq!(runs.apply_assignment(&run), None);
        assert_eq!(runs.unacknowledged.len(), 1);
        runs.acknowledge(report.last);
        assert!(runs.unacknowledged.is_empty());
        let discarded = runs.apply_assignment(&assignment(|_| Want::Discard)).unwrap();
        assert!(matches!(discarded.facts[..], [Fact::Discarded { .. }]));
        assert!(runs.running.is_empty());
    }
}
