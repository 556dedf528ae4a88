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
    pub hardware: HostHardware,
    pub node: Option<Node>,
    keeper: Option<KeeperProcess>,
    /// The time at which the watchdog resets the host.
    reset_at: Option<Millis>,
    /// Rate of the host's clock, in thousandths of the true rate.
    rate: u64,
}

/// The state of a simulated host that persists while its node and keeper processes are down.
pub struct HostHardware {
    pub id: HostId,
    pub facts: HostFacts,
    /// The cell-wide numbers of the datastores that the host mounts. The keeper identifies each
    /// datastore by its index in this list.
    pub mounts: Vec<usize>,
    pub clock: Millis,
    pub faults: Vec<Fault>,
    pub runs: BTreeMap<ContainerId, Run>,
    /// The datastores that did not respond to the node's last check.
    pub unreachable_datastores: Vec<usize>,
    /// The runs that the keeper asks the node to stop.
    pub stops: Vec<FencedRun>,
    /// The fences that the keeper has seen, by datastore.
    cached_fences: BTreeMap<usize, Vec<Fence>>,
}

/// The result of datastore I/O, with variants ordered from best to worst. An operation on several
/// datastores has the worst of their results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IoResult {
    Succeeds,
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
    pub fn new(number: u32, layout: &Layout, rng: &mut SimRng) -> Host {
        let (id, facts) = (host_id(number), fixture::host(number, layout));
        let mounts = layout.mounts(id);
        let (faults, runs, gone, stops, cached_fences) = Default::default();
        let hardware = HostHardware {
            id,
            facts,
            mounts,
            clock: 0,
            faults,
            runs,
            unreachable_datastores: gone,
            stops,
            cached_fences,
        };
        Host { hardware, node: None, keeper: None, reset_at: None, rate: rng.within(991..1010) }
    }

    /// Runs one tick. `leader` is `None` if the leader is absent or would not respond.
    pub fn turn(
        &mut self,
        faults: &mut Faults,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        context: &mut OutageContext,
    ) {
        self.hardware.clock = context.now * self.rate / 1000;
        self.apply_faults(faults, context);
        let Host { hardware, node, keeper, .. } = self;
        if hardware.has(Fault::Death) || hardware.has(Fault::Stall) {
            return;
        }
        if !hardware.has(Fault::KeeperDown) {
            keeper.get_or_insert_with(|| KeeperProcess {
                keeper: Keeper::new(KEEPER, hardware.mounts.len(), hardware.clock),
                renewals: Vec::new(),
            });
            if !hardware.has(Fault::NodeDown) {
                node.get_or_insert_with(|| Node::new(hardware, context))
                    .turn(hardware, leader, fleet, context);
            }
        }
        if let Some(process) = keeper {
            if let Some(node) = node {
                process.keeper.record_heartbeat(node.connectivity, node.lease_ms, hardware.clock);
            }
            process.renew(hardware, context);
            self.reset_at = Some(process.decide(hardware, context));
        }
        for &datastore in
            hardware.mounts.iter().filter(|one| hardware.access(&[**one]) == IoResult::Succeeds)
        {
            let needs = |id: &ContainerId| {
                hardware.runs.get(id).is_some_and(|run| run.machine == Machine::Running)
            };
            context.store.refresh_locks((hardware.id, datastore), needs, context.now);
        }
    }

    /// Applies the host's active faults, by killing the processes and VMs that they affect.
    fn apply_faults(&mut self, faults: &mut Faults, context: &mut OutageContext) {
        let hardware = &mut self.hardware;
        hardware.faults = faults.for_host(hardware.id);
        // Treat the watchdog as expired if its deadline falls within this tick.
        let is_due = self.reset_at.is_some_and(|at| at <= hardware.clock + TICK_MS);
        if hardware.has(Fault::KeeperDown) && is_due {
            context.record("watchdog", || hardware.facts.name.clone());
            faults.begin(Some(hardware.id), Fault::Death, BOOT_MS, context);
            hardware.faults.push(Fault::Death);
        }
        if hardware.faults.is_empty() {
            return;
        }
        context.last_fault_at.insert(hardware.id, context.now);
        if hardware.has(Fault::Death) {
            let running = hardware.runs.values().filter(|run| run.machine == Machine::Running);
            context.lost_power.extend(running.map(|run| (hardware.id, run.id)));
            (hardware.runs, hardware.cached_fences, self.reset_at) = Default::default();
            hardware.facts.boot_id = context.now.to_string();
        }
        if hardware.has(Fault::Death) || hardware.has(Fault::KeeperDown) {
            (self.keeper, hardware.stops) = (None, Vec::new());
        }
        if self.keeper.is_none() || hardware.has(Fault::NodeDown) {
            self.node = None;
        }
    }
}

impl HostHardware {
    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    pub fn host_seen_command(&self) -> CommandBody {
        let mut facts = Box::new(self.facts.clone());
        for position in &self.unreachable_datastores {
            let Some(gone) = facts.datastores.remove(&datastore_id(*position)) else { continue };
            let fault_name = DatastoreFault::Gone.name().to_owned();
            facts.labels.insert(format!("{DATASTORE_LABEL}{}", gone.name), fault_name);
        }
        CommandBody::HostSeen { host: self.id, facts }
    }

    pub fn access(&self, datastores: &[usize]) -> IoResult {
        if !datastores.iter().all(|one| self.mounts.contains(one)) {
            return IoResult::Fails;
        }
        let of = |fault: &Fault| {
            let Fault::Store { datastore, hangs } = fault else { return None };
            datastores.contains(datastore).then_some(if *hangs {
                IoResult::Hangs
            } else {
                IoResult::Fails
            })
        };
        self.faults.iter().filter_map(of).max().unwrap_or(IoResult::Succeeds)
    }

    /// Returns whether a fence record for this host lists the run, which forbids the run to
    /// execute. The node checks this before it launches a VM.
    pub fn is_fenced(&self, run: &Run, context: &OutageContext) -> bool {
        let stored =
            run.datastores.iter().filter_map(|one| context.store.fences.get(&(self.id, *one)));
        let mut named =
            stored.chain(self.cached_fences.values()).flatten().flat_map(|fence| &fence.runs);
        named.any(|named| RunId::of(named) == run.id)
    }

    /// Returns the runs whose virtual CPUs are executing.
    pub fn executing(&self) -> impl Iterator<Item = &Run> {
        let is_stalled = self.has(Fault::Stall);
        self.runs
            .values()
            .filter(move |run| !is_stalled && run.machine == Machine::Running && !run.is_frozen)
    }
}

impl KeeperProcess {
    fn renew(&mut self, hardware: &mut HostHardware, context: &mut OutageContext) {
        self.renewals.extend(self.keeper.renewals(hardware.clock));
        for renewal in std::mem::take(&mut self.renewals) {
            let (index, store) = (renewal.datastore, &mut context.store);
            let datastore = hardware.mounts[index];
            match hardware.access(&[datastore]) {
                IoResult::Hangs => self.renewals.push(renewal),
                IoResult::Fails => self.keeper.renewed(index, None, hardware.clock),
                IoResult::Succeeds => {
                    let Renewal { lease_ms, standing, obeyed: enforced_fences, spent, .. } =
                        renewal;
                    let (key, counter) = ((hardware.id, datastore), context.now);
                    store.leases.remove(&key);
                    store.leases.extend(lease_ms.map(|lease_ms| {
                        (key, LeaseReading { counter, lease_ms, standing, obeyed: enforced_fences })
                    }));
                    let fences = store.fences.entry(key).or_default();
                    fences.retain(|fence| !spent.contains(&fence.number));
                    hardware.cached_fences.entry(datastore).or_default().clone_from(fences);
                    self.keeper.renewed(index, Some(fences), hardware.clock);
                }
            }
        }
    }

    /// Executes the keeper's decisions. Returns the time at which the watchdog will reset the host.
    fn decide(&mut self, hardware: &mut HostHardware, context: &mut OutageContext) -> Millis {
        let runs = hardware.runs.values().map(|run| run.surveyed(&hardware.mounts)).collect();
        let survey = RunSurvey { began: hardware.clock, runs };
        let decision = self.keeper.decide(&survey, hardware.clock);
        for (id, step) in decision.steps {
            let Some(run) = hardware.runs.get_mut(&id.container) else { continue };
            let text = || format!("{} on {}", run.name, hardware.facts.name);
            match step {
                KeeperStep::Freeze if context.flaw == Some(Flaw::KeeperDoesNotHalt) => {}
                KeeperStep::Freeze => {
                    context.record("frozen", text);
                    run.is_frozen = true;
                }
                KeeperStep::Thaw => {
                    context.record("thawed", text);
                    run.is_frozen = false;
                }
                KeeperStep::Kill if run.is_spared(context) => {}
                KeeperStep::Kill => {
                    context.record("killed", text);
                    run.machine = Machine::None;
                }
            }
        }
        hardware.stops = decision.stops;
        decision.reset_at
    }
}
