//! Simulates a planned operation, and finds the protection that it would lower.

use super::moves::{Move, MoveSubject, arrival, finish_drain};
use super::protection::{Protection, assess};
use super::simulation::{STEPS_MAX, Simulation, placement_of};
use crate::fleet::Fleet;
use crate::mobility::{EvacuationStep, Mover, StoredObject, plan_evacuation};
use berth_model::rolling::{HostStep, RollingState, RollingStep};
use berth_model::{
    ClusterId, CommandBody, DatastoreId, EndpointId, Explanation, Filter, Host, HostFacts, HostId,
    PlacementRefusal, Rejection, Victim, VmState,
};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub enum PlannedOperation {
    /// The command drains or shuts down these hosts.
    Empty(CommandBody, Vec<HostId>),
    /// The step starts a rolling maintenance.
    Roll(ClusterId, RollingStep),
    /// Each command waits until the moves of the previous one have ended.
    Steps(Vec<CommandBody>),
}

#[derive(Default)]
pub struct Preview {
    pub moves: Vec<Move>,
    /// The state in each turn of a rolling maintenance, and then the final state.
    pub stages: Vec<Stage>,
    pub disks: Vec<MovedDisk>,
    /// The reasons why the operation may not finish as `moves` predicts.
    pub obstacles: Vec<String>,
}

/// A delta disk or volume that changes its datastore.
pub struct MovedDisk {
    pub object: StoredObject,
    pub from: DatastoreId,
    pub to: DatastoreId,
    pub leaves_shared_storage: bool,
}

pub struct Stage {
    pub fleet: Arc<Fleet>,
    /// The outcomes that are worse than before the operation.
    pub lowered: Protection,
}

/// The result is incomplete once `is_cancelled` returns true.
pub fn preview(
    fleet: &Arc<Fleet>,
    operation: PlannedOperation,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Preview, Rejection> {
    let (mut after, mut preview) =
        (Simulation::of(Arc::clone(fleet)).unless(is_cancelled), Preview::default());
    let (mut states, mut within) = (Vec::new(), None);
    match operation {
        PlannedOperation::Empty(command, hosts) => {
            after.apply(EndpointId::SYSTEM, command)?;
            after.drain(&hosts);
            // File servers that have lost their clients stop later.
            after.run_until(|_| false);
            preview.empty(fleet, &mut after, &hosts);
            let clusters: BTreeSet<_> =
                hosts.iter().filter_map(|id| Some(fleet.host(*id)?.cluster)).collect();
            preview
                .obstacles
                .extend(clusters.into_iter().flat_map(|it| stranded(&after.fleet, it)));
            preview.obstacles.extend(rivals(&after.fleet, &preview.moves));
        }
        PlannedOperation::Roll(cluster, step) => {
            after.command(CommandBody::RollMaintenance { cluster, step: RollingStep::Cancel });
            after.apply(EndpointId::SYSTEM, CommandBody::RollMaintenance { cluster, step })?;
            (states, within) = (preview.roll(&mut after, cluster), Some(cluster));
        }
        PlannedOperation::Steps(commands) if commands.is_empty() => return Ok(preview),
        PlannedOperation::Steps(commands) => preview.step_through(&mut after, commands),
    }
    preview.disks = moved_disks(fleet, &after.fleet);
    let last = if planted::is(Bug::PreviewOfOldState) { Arc::clone(fleet) } else { after.fleet };
    let before = assess(fleet, |_| true, is_cancelled);
    let stage = |(fleet, within): (Arc<Fleet>, Option<ClusterId>)| {
        let now = assess(&fleet, |host| within.is_none_or(|id| id == host.cluster), is_cancelled);
        Stage { lowered: now.lowered_from(&before), fleet }
    };
    // A maintenance can have many turns, so these assess only its own cluster.
    let all = states.into_iter().map(|it| (it, within)).chain([(last, None)]);
    preview.stages = all.take_while(|_| !is_cancelled()).map(stage).collect();
    Ok(preview)
}

/// Returns the state after one of the commands of [`PlannedOperation::Steps`].
pub fn after_step(fleet: &Arc<Fleet>, command: CommandBody) -> Result<Arc<Fleet>, Rejection> {
    let mut after = Simulation::of(Arc::clone(fleet));
    after.apply(EndpointId::SYSTEM, command)?;
    after.finish_moves();
    Ok(after.fleet)
}

impl Preview {
    fn empty(&mut self, before: &Fleet, after: &mut Simulation<'_>, hosts: &[HostId]) {
        self.moves.extend(finish_drain(before, after, hosts));
        let victims: BTreeSet<Victim> =
            std::mem::take(&mut after.victims).into_values().flatten().collect();
        self.moves.extend(
            victims
                .into_iter()
                .filter_map(|it| preemption(before, &after.fleet, it))
                .filter(|it| !hosts.contains(&it.from)),
        );
        let left = hosts.iter().flat_map(|host| after.fleet.reservations_on(*host));
        self.moves.extend(left.filter(|it| !it.is_for_migration()).map(|held| Move {
            subject: MoveSubject::Reservation(held.id),
            from: held.place.host,
            to: Err(Box::default()),
            blocker: Some("it holds no usable capacity until its host is back".to_owned()),
        }));
    }

    /// Returns the state in each turn. The hosts of a turn return to service together.
    fn roll(&mut self, after: &mut Simulation<'_>, cluster: ClusterId) -> Vec<Arc<Fleet>> {
        let (mut mover, mut states, mut idle) = (Mover::default(), Vec::new(), 0);
        let is_cancelled = after.is_cancelled;
        self.settle(after);
        for _ in (0..STEPS_MAX).take_while(|_| !is_cancelled()) {
            let steps = mover.plan_rolling(&after.fleet, after.fleet.time());
            after.commands(steps.into_iter().filter(|it| matches!(it, CommandBody::RollMaintenance { cluster: own, .. } if *own == cluster)));
            let before = Arc::clone(&after.fleet);
            let Some(rolling) = before.rolling_maintenance(cluster).filter(|it| !it.has_ended())
            else {
                break;
            };
            if rolling.state == RollingState::Stopped {
                self.obstacles.push(format!("the maintenance would stop: {}", rolling.reason));
                break;
            }
            let hosts: Vec<HostId> = rolling.active().map(|it| it.id).collect();
            idle = if hosts.is_empty() { idle + 1 } else { 0 };
            if idle > rolling.hosts.len() {
                self.obstacles.push(
                    "the maintenance would wait for a host with a scheduler in another cluster"
                        .to_owned(),
                );
                break;
            } else if idle > 0 {
                continue;
            }
            self.empty(&before, after, &hosts);
            let turn = Arc::clone(&after.fleet);
            states.push(Arc::clone(&turn));
            after.commands(
                hosts.iter().filter_map(|id| turn.host(*id)).flat_map(|host| work_on(&turn, host)),
            );
            self.settle(after);
        }
        states
    }

    /// Lets the waiting container VMs and the drains of other hosts use the free room.
    fn settle(&mut self, after: &mut Simulation<'_>) {
        let before = Arc::clone(&after.fleet);
        after.run_until(|_| false);
        self.empty(&before, after, &[]);
    }

    fn step_through(&mut self, after: &mut Simulation<'_>, commands: Vec<CommandBody>) {
        let before = Arc::clone(&after.fleet);
        after.finish_moves();
        let is_cancelled = after.is_cancelled;
        for command in commands.into_iter().take_while(|_| !is_cancelled()) {
            self.obstacles
                .extend(after.apply(EndpointId::SYSTEM, command).err().map(|why| why.to_string()));
            after.finish_moves();
        }
        after.run_until(|_| false);
        self.moves.extend(after.fleet.containers_changed(&before).filter_map(|(id, vm)| {
            let (from, _) = before.container(id)?.state.charged()?;
            let to = if let VmState::Waiting { refused: Some(why), .. } = &vm?.state {
                Err(Box::new(why.clone()))
            } else {
                Ok(arrival(&after.fleet, id, from)?)
            };
            Some(Move { subject: MoveSubject::ContainerVm(id), from, to, blocker: None })
        }));
    }
}

/// Describes the stopped container VMs and the volumes that cannot leave a drained cluster.
fn stranded(after: &Fleet, cluster: ClusterId) -> BTreeSet<String> {
    let describe = |(object, step)| {
        let EvacuationStep::Held(why) = step else { return None };
        Some(format!("{} stays: {why}", name(after, object)))
    };
    plan_evacuation(after, cluster, after.time()).into_iter().filter_map(describe).collect()
}

/// In a shutdown, each container VM takes a host as soon as it has stopped. If the room is too small for all, that
/// order decides, and no simulation knows it.
fn rivals(after: &Fleet, moves: &[Move]) -> Option<String> {
    let vms = moves.iter().filter(|it| after.is_handing_over(it.from)).filter_map(|it| {
        match it.subject {
            MoveSubject::ContainerVm(id) => Some((after.container(id)?, &it.to)),
            MoveSubject::Reservation(_) => None,
        }
    });
    let may_win = |why: &Explanation| {
        why.refused.contains_key(&Filter::Capacity)
            || why.hosts.iter().any(|(_, it)| matches!(it, PlacementRefusal::RuleBroken { .. }))
    };
    let is_short = vms.clone().any(|(_, to)| to.as_ref().is_err_and(|why| may_win(why)));
    let names: Vec<_> = vms.filter(|(_, to)| to.is_ok()).map(|(vm, _)| vm.name.as_str()).collect();
    (is_short && !names.is_empty()).then(|| format!(
"containers get room in the order in which they stop, so these may be down instead: {}; `berth host drain` moves them by priority", names.join(", ")))
}

/// Returns the commands with which a tool reboots a host in its turn.
fn work_on(fleet: &Fleet, own: &Host) -> Vec<CommandBody> {
    let (host, cluster, worker) = (own.id, own.cluster, String::new);
    let step =
        |step| CommandBody::RollMaintenance { cluster, step: RollingStep::Host { host, step } };
    if !fleet.is_empty_host(host) {
        return vec![step(HostStep::Fail {
            worker: None,
            reason: "it cannot be emptied".to_owned(),
        })];
    }
    let mut facts = Box::new(HostFacts::clone(&own.facts));
    facts.labels.retain(|name, _| !own.meta.labels.contains_key(name));
    vec![
        step(HostStep::Offer),
        step(HostStep::Claim { worker: worker() }),
        CommandBody::HostSilent { host },
        CommandBody::HostSeen { host, facts },
        step(HostStep::Finish { worker: worker() }),
        step(HostStep::Release),
    ]
}

/// Returns `None` for a victim that had no host before the operation.
fn preemption(before: &Fleet, after: &Fleet, victim: Victim) -> Option<Move> {
    let (subject, from, to) = match victim {
        Victim::ContainerVm(id) => (
            MoveSubject::ContainerVm(id),
            before.container(id)?.state.charged()?.0,
            after.container(id).and_then(placement_of),
        ),
        Victim::Reservation(id) => {
            (MoveSubject::Reservation(id), before.reservation(id)?.place.host, None)
        }
    };
    let blocker = to.is_none().then(|| "work of a higher priority preempts it".to_owned());
    Some(Move { subject, from, to: to.ok_or_else(Box::default), blocker })
}

fn moved_disks(before: &Fleet, after: &Fleet) -> Vec<MovedDisk> {
    let is_shared = |id| before.datastore(id).is_some_and(|it| it.hosts.len() > 1);
    let vms = after.containers_changed(before).filter_map(|(id, vm)| {
        Some((StoredObject::ContainerVm(id), before.container(id)?.datastore?, vm?.datastore?))
    });
    let volumes = after.volumes().filter_map(|it| {
        Some((StoredObject::Volume(it.id), before.volume(it.id)?.datastore()?, it.datastore()?))
    });
    let all = vms.chain(volumes).filter(|(_, from, to)| from != to);
    all.map(|(object, from, to)| MovedDisk {
        object,
        from,
        to,
        leaves_shared_storage: is_shared(from) && !is_shared(to),
    })
    .collect()
}

fn name(fleet: &Fleet, object: StoredObject) -> String {
    match object {
        StoredObject::ContainerVm(id) => {
            fleet.container(id).map_or_else(|| id.short(), |it| it.name.clone())
        }
        StoredObject::Volume(id) => {
            format!("volume {}", fleet.volume(id).map_or("", |it| &it.name))
        }
        StoredObject::Image(_, id) => format!("image {}", id.short()),
    }
}
