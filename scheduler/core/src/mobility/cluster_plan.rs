//! Converts one cluster into the input of the `balancing` and `packing` solvers, and their plans
//! into migrations.
//!
//! Guarantees: container VMs that must move together form one row. No step violates a required rule
//! or worsens a preferred rule. No step exceeds a container VM's move budget or returns it to a
//! host that it left within the hour. Balancing by usage works on averages, and a plan must also
//! improve the latest measurements.

use super::move_group::{MoveGroup, MoveInitiator, Penalty, migration_mode};
use super::round::Round;
use super::usage::Usage;
use crate::fleet::Fleet;
use crate::fleet::admit::LoadBasis;
use berth_model::availability::{Balancing, BalancingGoal};
use berth_model::mobility::{Cause, MigrationReason};
use berth_model::{Bytes, ClusterId, ContainerId, Host, HostId, Permille, Resources};
use berth_scheduler_solvers::balancing::{self, Imbalance};
use berth_scheduler_solvers::packing::{self, Budget, Guide};
use std::cell::OnceCell;
use std::collections::BTreeSet;

/// Maximum number of moves in one plan. Further moves are left to a later plan.
const MOVES_MAX: u32 = 256;

/// Parameters for each setting of a cluster's balancing threshold, 1 to 5:
///
/// - the load imbalance between hosts, in millionths, above which balancing starts
/// - the minimum improvement that a migration must bring, in millionths of a host
/// - the highest utilization at which packing still empties a host
const THRESHOLDS: [(u32, u32, Permille); 5] = [
    (300_000, 40_000, Permille(200)),
    (200_000, 20_000, Permille(350)),
    (100_000, 5_000, Permille(500)),
    (60_000, 2_500, Permille(700)),
    (30_000, 1_000, Permille(1000)),
];

/// For each setting of a cluster's balancing threshold, 1 to 5, the utilization up to which a host
/// counts as idle. If all hosts are idle in both CPU and memory, no container VM would run better
/// on another host.
const IDLE_UTILIZATION: [Permille; 5] =
    [Permille(500), Permille(400), Permille(350), Permille(200), Permille(0)];

/// The quantity that counts as a container VM's load.
#[derive(Clone, Copy, Debug)]
pub(super) enum LoadMetric<'a> {
    Charges,
    /// The VM's mean measured CPU and memory usage. A container VM without measurements counts with
    /// its allocated resources.
    Mean(&'a Usage),
    Latest(&'a Usage),
}

/// One step of a balancing or packing plan: migrates a container VM, and the VMs that must move
/// with it, from one host to another.
#[derive(Clone, Debug)]
pub(super) struct ClusterPlanStep {
    pub container: ContainerId,
    pub from: HostId,
    pub to: HostId,
    pub reason: MigrationReason,
}

/// A balancing or packing plan: steps in a feasible order, and the hosts that are empty afterwards.
#[derive(Debug, Default)]
pub(super) struct ClusterPlan {
    pub steps: Vec<ClusterPlanStep>,
    pub emptied: Vec<HostId>,
}

/// A group of VMs that migrate together, and the cost of the preferred rules that they violate on
/// their current host.
type ScoredVm = (MoveGroup, Penalty);

/// One cluster in the input format of the balancing and packing solvers.
struct SolverRows<'a> {
    round: &'a Round<'a>,
    hosts: Vec<&'a Host>,
    host_rows: Vec<balancing::HostRow>,
    vm_rows: Vec<balancing::VmRow>,
    /// For each row in `vm_rows`, the first container VM of the group of VMs that the row
    /// represents. The VMs of a group migrate together.
    first_members: Vec<ContainerId>,
    /// For each row in `vm_rows`, the group of VMs that migrate together. Computed lazily, because
    /// a solver queries only a few rows.
    groups: Vec<OnceCell<Option<Box<ScoredVm>>>>,
}

impl<'a> LoadMetric<'a> {
    /// Returns the metric for the cluster's balancing goal, or `None` if the goal is usage and no
    /// VM in the cluster has been measured.
    pub fn of(fleet: &Fleet, cluster: ClusterId, usage: &'a Usage) -> Option<LoadMetric<'a>> {
        match fleet.availability_policy(cluster).balancing.goal {
            BalancingGoal::Reservations | BalancingGoal::Pack => Some(LoadMetric::Charges),
            BalancingGoal::Use => {
                let mut vms = hosts_in(fleet, cluster).flat_map(|host| fleet.placed_on(host.id));
                vms.any(|vm| usage.latest(vm.id).is_some()).then_some(LoadMetric::Mean(usage))
            }
        }
    }

    /// Returns the load imbalance among the cluster's hosts that accept placements.
    pub fn imbalance(self, fleet: &Fleet, cluster: ClusterId) -> Imbalance {
        let rows: Vec<_> = hosts_in(fleet, cluster).map(|host| self.row(fleet, host)).collect();
        if rows.is_empty() { Imbalance::default() } else { balancing::imbalance(&rows, &[]) }
    }

    /// Returns whether the imbalance exceeds the cluster's threshold. When balancing by usage, both
    /// the mean and the latest measurements must exceed it, and at least one host must be busy.
    pub fn is_uneven(self, fleet: &Fleet, cluster: ClusterId) -> bool {
        let balancing = fleet.availability_policy(cluster).balancing;
        let (threshold, ..) = threshold_of(balancing);
        let idle = IDLE_UTILIZATION[usize::from(balancing.threshold.clamp(1, 5)) - 1];
        let is_busy = |metric: LoadMetric<'_>, host| {
            let balancing::HostRow { size, held_load, .. } = metric.row(fleet, host);
            held_load.cpu > size.cpu.permille(idle) || held_load.memory > size.memory.permille(idle)
        };
        self.and_latest().all(|metric| {
            metric.imbalance(fleet, cluster).sum() > u64::from(threshold)
                && (matches!(metric, LoadMetric::Charges)
                    || hosts_in(fleet, cluster).any(|host| is_busy(metric, host)))
        })
    }

    fn and_latest(self) -> impl Iterator<Item = LoadMetric<'a>> {
        let latest = match self {
            LoadMetric::Mean(usage) => Some(LoadMetric::Latest(usage)),
            LoadMetric::Charges | LoadMetric::Latest(_) => None,
        };
        [self].into_iter().chain(latest)
    }

    fn measure(self, id: ContainerId, charge: Resources) -> Option<Resources> {
        match self {
            LoadMetric::Charges => Some(charge),
            LoadMetric::Mean(usage) => usage.mean(id),
            LoadMetric::Latest(usage) => usage.latest(id),
        }
    }

    /// Describes a host for the balancing solver, with all of its load counted as immovable.
    fn row(self, fleet: &Fleet, host: &Host) -> balancing::HostRow {
        let (limit, held_charge) = (fleet.limit_of_host(host), fleet.load_of_host(host).charged);
        let (size, held_load) = match self {
            LoadMetric::Charges => (limit, held_charge),
            LoadMetric::Mean(_) | LoadMetric::Latest(_) => {
                let loads = fleet.placed_on(host.id).filter_map(|vm| {
                    let (_, charge) = vm.state.charged()?;
                    Some(self.measure(vm.id, charge).unwrap_or(charge))
                });
                (host.facts.capacity, loads.fold(Resources::default(), |sum, load| sum + load))
            }
        };
        balancing::HostRow {
            size,
            limit,
            held_load,
            held_charge,
            may_give: true,
            may_receive: true,
        }
    }
}

/// Plans moves that even out the load of a cluster's hosts. The plan is empty while the imbalance
/// is within the threshold.
pub(super) fn balance(
    round: &Round<'_>,
    cluster: ClusterId,
    metric: LoadMetric<'_>,
) -> ClusterPlan {
    let fleet = &round.projected;
    if !metric.is_uneven(fleet, cluster) {
        return ClusterPlan::default();
    }
    let (threshold, cost, _) = threshold_of(fleet.availability_policy(cluster).balancing);
    let settings = balancing::Settings {
        threshold,
        target: threshold / 10 * 6,
        cost_per_move: cost,
        cost_per_gib: cost / 10,
        moves: MOVES_MAX,
        ..balancing::Settings::default()
    };
    let rows = SolverRows::of(round, cluster, metric);
    let allowed = |vm, host, _: &[usize]| rows.allows(vm, host);
    let plan = balancing::plan(&rows.host_rows, &rows.vm_rows, &settings, allowed);
    let (mut steps, after) = rows.replay(plan.moves.iter().map(|one| (one.vm, one.to)));
    let sums = |metric: LoadMetric<'_>| {
        [fleet, &after].map(|fleet| metric.imbalance(fleet, cluster).sum())
    };
    if !metric.and_latest().map(sums).all(|[before, after]| after < before) {
        return ClusterPlan::default();
    }
    let [before, after] = sums(metric).map(|sum| format!("{}.{}", sum / 10_000, sum / 1_000 % 10));
    let what = if matches!(metric, LoadMetric::Charges) { "reservations" } else { "use" };
    let text =
        format!("part of a plan that reduces the imbalance of {what} from {before} % to {after} %");
    steps.iter_mut().for_each(|step| step.reason.text.clone_from(&text));
    ClusterPlan { steps, emptied: Vec::new() }
}

/// Plans migrations that empty hosts of a cluster. Unless `any_host` is set, empties only hosts
/// whose utilization is below the limit that `THRESHOLDS` gives for the cluster's setting.
pub(super) fn pack(round: &Round<'_>, cluster: ClusterId, any_host: bool) -> ClusterPlan {
    let (.., share) = threshold_of(round.projected.availability_policy(cluster).balancing);
    let rows = SolverRows::of(round, cluster, LoadMetric::Charges);
    let hosts = rows.hosts.iter().zip(&rows.host_rows).map(|(host, row)| {
        let (charged, limit) = (round.projected.load_of_host(host).charged, row.limit);
        let is_light = charged.cpu <= limit.cpu.permille(share)
            && charged.memory <= limit.memory.permille(share);
        let (held, may_receive) = (row.held_charge, row.may_receive);
        packing::HostRow { limit, held, may_give: any_host || is_light, may_receive }
    });
    let vms =
        rows.vm_rows.iter().map(|&balancing::VmRow { host, charge, memory, movable, .. }| {
            packing::VmRow { host, charge, memory, movable }
        });
    let (hosts, vms): (Vec<_>, Vec<_>) = (hosts.collect(), vms.collect());
    let budget = Budget { moves: MOVES_MAX, memory: Bytes(u64::MAX) };
    let sizes: Vec<_> = hosts.iter().map(|host| (host.limit, 1)).collect();
    let mix: Vec<_> = vms.iter().map(|vm| (vm.charge, 1)).collect();
    let (guide, settings) = (Guide::learn(&sizes, &mix), packing::Settings::default());
    let allowed = |vm, host, _: &[usize]| rows.allows(vm, host);
    let plan = packing::plan_moves(&hosts, &vms, budget, &guide, &settings, allowed);
    let (mut steps, after) = rows.replay(plan.moves.iter().map(|one| (one.vm, one.to)));
    let emptied = plan.emptied.iter().map(|host| rows.hosts[*host]);
    let emptied: Vec<HostId> =
        emptied.filter(|host| after.load_of_host(host).placed == 0).map(|host| host.id).collect();
    if emptied.is_empty() {
        return ClusterPlan::default();
    }
    let hosts =
        if emptied.len() == 1 { "a host".to_owned() } else { format!("{} hosts", emptied.len()) };
    let text = format!("part of a plan that empties {hosts}");
    steps.iter_mut().for_each(|step| step.reason.text.clone_from(&text));
    ClusterPlan { steps, emptied }
}

impl<'a> SolverRows<'a> {
    fn of(round: &'a Round<'a>, cluster: ClusterId, metric: LoadMetric<'_>) -> SolverRows<'a> {
        let fleet = &round.projected;
        let budget = fleet.availability_policy(cluster).balancing.moves_per_hour as usize;
        let hosts: Vec<&Host> = hosts_in(fleet, cluster).collect();
        let (mut host_rows, mut vm_rows, mut first_members) = (Vec::new(), Vec::new(), Vec::new());
        let mut seen = BTreeSet::new();
        for (position, host) in hosts.iter().enumerate() {
            // All load starts out as immovable. The load of each movable VM is subtracted below.
            let mut row = metric.row(fleet, host);
            row.may_receive = round.is_settled(host.id);
            let weigh = |id: ContainerId| {
                let vm = fleet.container(id)?;
                let (_, charge) = vm.state.charged().filter(|(on, _)| *on == host.id)?;
                let is_movable = migration_mode(fleet, vm, MoveInitiator::Automatic).is_ok()
                    && !round.history.backs_off(id, round.now)
                    && round.history.balancing_move_count(id) < budget;
                Some((metric.measure(id, charge).filter(|_| is_movable)?, charge))
            };
            for vm in fleet.placed_on(host.id) {
                if seen.contains(&vm.id) {
                    continue;
                }
                let companions = fleet.companions(vm.id);
                let sums = companions.iter().try_fold(<[Resources; 2]>::default(), |sums, id| {
                    weigh(*id).map(|(load, charge)| [sums[0] + load, sums[1] + charge])
                });
                if companions.len() > 1 {
                    seen.extend(companions);
                }
                let Some([load, charge]) = sums else { continue };
                (row.held_load, row.held_charge) = (row.held_load - load, row.held_charge - charge);
                let memory = charge.memory;
                vm_rows.push(balancing::VmRow {
                    host: position,
                    load,
                    charge,
                    memory,
                    movable: true,
                });
                first_members.push(vm.id);
            }
            host_rows.push(row);
        }
        let groups = first_members.iter().map(|_| OnceCell::new()).collect();
        SolverRows { round, hosts, host_rows, vm_rows, first_members, groups }
    }

    /// Returns whether the VMs of solver row `vm` may migrate to the host of row `host`, ignoring
    /// that host's current load and all other planned moves. [`Self::replay`] detects moves that
    /// fail only in combination.
    fn allows(&self, vm: usize, host: usize) -> bool {
        if self.vm_rows[vm].host == host {
            return true;
        }
        if (self.round.is_cancelled)() {
            return false;
        }
        let group = self.groups[vm].get_or_init(|| {
            let group = MoveGroup::of(
                &self.round.projected,
                self.first_members[vm],
                MoveInitiator::Automatic,
            )?;
            let penalty = group.penalty();
            Some(Box::new((group, penalty)))
        });
        let (Some((group, now)), host) = (group.as_deref(), self.hosts[host]) else { return false };
        group
            .to(host, LoadBasis::Ever)
            .is_some_and(|(_, then)| then.all <= now.all && then.hosts <= now.hosts)
            && !group.ids().any(|id| self.round.history.has_left(id, host.id))
    }

    /// Applies a solver's moves to a copy of the fleet. Returns the accepted moves and the
    /// resulting fleet.
    fn replay(&self, moves: impl Iterator<Item = (usize, usize)>) -> (Vec<ClusterPlanStep>, Fleet) {
        let (mut steps, mut fleet) = (Vec::new(), self.round.projected.clone());
        for (vm, to) in moves {
            let (container, to) = (self.first_members[vm], self.hosts[to].id);
            let Some(group) = MoveGroup::of(&fleet, container, MoveInitiator::Automatic) else {
                continue;
            };
            let moves = fleet.host(to).and_then(|host| group.to(host, LoadBasis::Now));
            if let Some(Ok(after)) = moves.map(|(moves, _)| fleet.after_moves(&moves)) {
                let reason = MigrationReason::new(Cause::Balance, "");
                steps.push(ClusterPlanStep { container, from: group.first().from, to, reason });
                fleet = after;
            }
        }
        (steps, fleet)
    }
}

/// Returns the cluster's hosts that are connected, not in maintenance, and not reserved as failover
/// hosts.
pub(super) fn hosts_in(fleet: &Fleet, cluster: ClusterId) -> impl Iterator<Item = &Host> {
    fleet
        .hosts_of(cluster)
        .filter(|host| fleet.host_position(host.id).is_some_and(|availability| availability.open))
}

fn threshold_of(balancing: Balancing) -> (u32, u32, Permille) {
    THRESHOLDS[usize::from(balancing.threshold.clamp(1, 5)) - 1]
}
