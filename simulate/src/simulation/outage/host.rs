//! A simulated host: its VMs, the production keeper with a watchdog, and a node process that may be
//! down.

use super::super::rng::SimRng;
use super::faults::{Fault, Faults};
use super::fixture;
use super::layout::{Layout, datastore_id};
use super::leader::Leader;
use super::node::Node;
use super::run::{Machine, Run};
use super::world::OutageContext;
use super::{Flaw, TICK_MS};
use crate::cell::host_id;
use berth_model::availability::witness::{Fence, FencedRun};
use berth_model::cluster::datastore::DATASTORE_LABEL;
use berth_model::{CommandBody, ContainerId, DatastoreFault, HostFacts, HostId};
use berth_node::keeper::decide::{Keeper, KeeperPolicy, KeeperStep, Renewal, RunId, RunSurvey};
use berth_node::witness::judge::LeaseReading;
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::ops::Range;

pub const BOOT_MS: Range<Millis> = 5_000..20_000;
const KEEPER: KeeperPolicy =
    KeeperPolicy { lease_ms: 10_000, slow_after_ms: 3000, node_silent_after_ms: 5000 };

pub struct Host {
    pub body: HostHardware,
    pub node: Option<Node>,
    keeper: Option<KeeperProcess>,
    /// The time at which the watchdog resets the host.
    reset_at: Option<Millis>,
    /// Rate of the host's clock, in thousandths of the true rate.
    rate: u64,
}

/// The parts of a host that exist without its node and keeper.
pub struct HostHardware {
    pub id: HostId,
    pub facts: HostFacts,
    /// The positions of the host's datastores. The keeper identifies each by its index in this
    /// list.
    pub mounts: Vec<usize>,
    pub clock: Millis,
    pub faults: Vec<Fault>,
    pub runs: BTreeMap<ContainerId, Run>,
    /// The datastores that did not respond to the node's last check.
    pub gone: Vec<usize>,
    /// The runs that the keeper asks the node to stop.
    pub stops: Vec<FencedRun>,
    /// The fences that the keeper has seen, by datastore.
    copies: BTreeMap<usize, Vec<Fence>>,
}

/// The result of datastore I/O, ordered from best to worst. For several datastores, the worst
/// result applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Answers,
    Fails,
    Hangs,
}

/// The state of a simulated keeper.
struct KeeperProcess {
    keeper: Keeper,
    /// Lease renewals that are still in progress.
    renewals: Vec<Renewal>,
}

impl Host {
    pub fn new(number: u32, layout: &Layout, dice: &mut SimRng) -> Host {
        let (id, facts) = (host_id(number), fixture::host(number, layout));
        let mounts = layout.mounts(id);
        let (faults, runs, gone, stops, copies) = Default::default();
        let body = HostHardware { id, facts, mounts, clock: 0, faults, runs, gone, stops, copies };
        Host { body, node: None, keeper: None, reset_at: None, rate: dice.within(991..1010) }
    }

    /// Runs one tick. `leader` is `None` if the leader is absent or would not respond.
    pub fn turn(
        &mut self,
        faults: &mut Faults,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        around: &mut OutageContext,
    ) {
        self.body.clock = around.now * self.rate / 1000;
        self.apply_faults(faults, around);
        let Host { body, node, keeper, .. } = self;
        if body.has(Fault::Death) || body.has(Fault::Stall) {
            return;
        }
        if !body.has(Fault::KeeperDown) {
            keeper.get_or_insert_with(|| KeeperProcess {
                keeper: Keeper::new(KEEPER, body.mounts.len(), body.clock),
                renewals: Vec::new(),
            });
            if !body.has(Fault::NodeDown) {
                node.get_or_insert_with(|| Node::new(body, around))
                    .turn(body, leader, fleet, around);
            }
        }
        if let Some(keeping) = keeper {
            if let Some(node) = node {
                keeping.keeper.hear(node.standing, node.lease_ms, body.clock);
            }
            keeping.renew(body, around);
            self.reset_at = Some(keeping.decide(body, around));
        }
        for &datastore in body.mounts.iter().filter(|one| body.reach(&[**one]) == Reach::Answers) {
            let needs = |id: &ContainerId| {
                body.runs.get(id).is_some_and(|run| run.machine == Machine::Running)
            };
            around.store.hear((body.id, datastore), needs, around.now);
        }
    }

    /// Applies the host's active faults, by killing the processes and VMs that they affect.
    fn apply_faults(&mut self, faults: &mut Faults, around: &mut OutageContext) {
        let body = &mut self.body;
        body.faults = faults.of(body.id);
        // The watchdog is due if it would fire within this tick.
        let is_due = self.reset_at.is_some_and(|at| at <= body.clock + TICK_MS);
        if body.has(Fault::KeeperDown) && is_due {
            around.note("watchdog", || body.facts.name.clone());
            faults.begin(Some(body.id), Fault::Death, BOOT_MS, around);
            body.faults.push(Fault::Death);
        }
        if body.faults.is_empty() {
            return;
        }
        around.troubled.insert(body.id, around.now);
        if body.has(Fault::Death) {
            let running = body.runs.values().filter(|run| run.machine == Machine::Running);
            around.lost_power.extend(running.map(|run| (body.id, run.id)));
            (body.runs, body.copies, self.reset_at) = Default::default();
            body.facts.boot_id = around.now.to_string();
        }
        if body.has(Fault::Death) || body.has(Fault::KeeperDown) {
            (self.keeper, body.stops) = (None, Vec::new());
        }
        if self.keeper.is_none() || body.has(Fault::NodeDown) {
            self.node = None;
        }
    }
}

impl HostHardware {
    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    pub fn greeting(&self) -> CommandBody {
        let mut facts = Box::new(self.facts.clone());
        for position in &self.gone {
            let Some(gone) = facts.datastores.remove(&datastore_id(*position)) else { continue };
            let trouble = DatastoreFault::Gone.name().to_owned();
            facts.labels.insert(format!("{DATASTORE_LABEL}{}", gone.name), trouble);
        }
        CommandBody::HostSeen { host: self.id, facts }
    }

    pub fn reach(&self, datastores: &[usize]) -> Reach {
        if !datastores.iter().all(|one| self.mounts.contains(one)) {
            return Reach::Fails;
        }
        let of = |fault: &Fault| {
            let Fault::Store { datastore, hangs } = fault else { return None };
            datastores.contains(datastore).then_some(if *hangs {
                Reach::Hangs
            } else {
                Reach::Fails
            })
        };
        self.faults.iter().filter_map(of).max().unwrap_or(Reach::Answers)
    }

    /// Returns whether a fence names this run. The node checks this before it launches a VM.
    pub fn is_fenced(&self, run: &Run, around: &OutageContext) -> bool {
        let there =
            run.datastores.iter().filter_map(|one| around.store.fences.get(&(self.id, *one)));
        let mut named = there.chain(self.copies.values()).flatten().flat_map(|fence| &fence.runs);
        named.any(|named| RunId::of(named) == run.id)
    }

    /// Returns the runs whose virtual CPUs are executing.
    pub fn executing(&self) -> impl Iterator<Item = &Run> {
        let stands = self.has(Fault::Stall);
        self.runs
            .values()
            .filter(move |run| !stands && run.machine == Machine::Running && !run.is_frozen)
    }
}

impl KeeperProcess {
    fn renew(&mut self, body: &mut HostHardware, around: &mut OutageContext) {
        self.renewals.extend(self.keeper.renewals(body.clock));
        for renewal in std::mem::take(&mut self.renewals) {
            let (index, store) = (renewal.datastore, &mut around.store);
            let datastore = body.mounts[index];
            match body.reach(&[datastore]) {
                Reach::Hangs => self.renewals.push(renewal),
                Reach::Fails => self.keeper.renewed(index, None, body.clock),
                Reach::Answers => {
                    let Renewal { lease_ms, standing, obeyed, spent, .. } = renewal;
                    let (key, counter) = ((body.id, datastore), around.now);
                    store.leases.remove(&key);
                    store.leases.extend(lease_ms.map(|lease_ms| {
                        (key, LeaseReading { counter, lease_ms, standing, obeyed })
                    }));
                    let fences = store.fences.entry(key).or_default();
                    fences.retain(|fence| !spent.contains(&fence.number));
                    body.copies.entry(datastore).or_default().clone_from(fences);
                    self.keeper.renewed(index, Some(fences), body.clock);
                }
            }
        }
    }

    /// Executes the keeper's decisions. Returns the time at which the watchdog will reset the host.
    fn decide(&mut self, body: &mut HostHardware, around: &mut OutageContext) -> Millis {
        let runs = body.runs.values().map(|run| run.surveyed(&body.mounts)).collect();
        let survey = RunSurvey { began: body.clock, runs };
        let decision = self.keeper.decide(&survey, body.clock);
        for (id, step) in decision.steps {
            let Some(run) = body.runs.get_mut(&id.container) else { continue };
            let text = || format!("{} on {}", run.name, body.facts.name);
            match step {
                KeeperStep::Freeze if around.flaw == Some(Flaw::KeeperDoesNotHalt) => {}
                KeeperStep::Freeze => {
                    around.note("frozen", text);
                    run.is_frozen = true;
                }
                KeeperStep::Thaw => {
                    around.note("thawed", text);
                    run.is_frozen = false;
                }
                KeeperStep::Kill if run.is_spared(around) => {}
                KeeperStep::Kill => {
                    around.note("killed", text);
                    run.machine = Machine::None;
                }
            }
        }
        body.stops = decision.stops;
        decision.reset_at
    }
}
