//! The random requests of clients and operators, and the faults of hosts.

use super::cell::Cell;
use super::clients::{self, PlacementRequest};
use super::coverage::Occasion;
use super::features::Feature;
use super::workload::{self, ORIGIN, TENANTS};
use super::{Violation, nodes, properties, topology};
use berth_model::command::Bootstrap;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{
    Bytes, CellId, ClusterId, CommandBody, ContainerId, EndpointId, EndpointPolicy, FeatureLevel,
    GangId, MilliCpus, Quota, Timestamp,
};
use berth_scheduler_core::planner::placing::PlaceMode;
use std::collections::BTreeSet;
use std::sync::Arc;

const SYSTEM: EndpointId = EndpointId::SYSTEM;
/// The older feature level at which seeds with [`Feature::Upgrade`] start.
const OLD_LEVEL: FeatureLevel = FeatureLevel(FeatureLevel::UNPINNED_RESERVATIONS.0 - 1);
const VMS_MAX: usize = 24;
const HOSTS_MAX: usize = 12;
const RULES_MAX: usize = 5;

type Action = fn(&mut Operator, &mut Cell) -> Result<(), Violation>;

/// Each action, with its weight and the feature that it requires.
const ACTIONS: &[(Action, u64, Option<Feature>)] = &[
    (Operator::run_vm, 14, None),
    (Operator::change_vm, 8, None),
    (Operator::migrate, 8, None),
    (Operator::change_rules, 5, None),
    (Operator::kill_hosts, 6, None),
    (Operator::restore_host, 6, None),
    (Operator::set_cluster_policy, 3, None),
    (Operator::elect_leader, 1, None),
    (Operator::reserve, 4, Some(Feature::Reservation)),
    (Operator::reserve_gang, 3, Some(Feature::Gang)),
    (Operator::use_reservation, 8, None),
    (Operator::drain_host, 4, Some(Feature::HostDrain)),
    (Operator::shut_down_host, 2, Some(Feature::HostDrain)),
    (Operator::drain_cluster, 2, Some(Feature::ClusterDrain)),
    (Operator::set_quota, 2, Some(Feature::Quota)),
    (Operator::set_endpoint_clusters, 2, Some(Feature::EndpointClusters)),
    (Operator::set_failover_clusters, 2, Some(Feature::FailoverPolicy)),
    (Operator::change_hosts, 3, Some(Feature::HostChanges)),
    (Operator::change_clusters, 2, Some(Feature::ClusterChanges)),
];

#[derive(Default)]
pub struct Operator {
    pub faults: u64,
    /// The container VMs that were created from reservations at the older feature level, where that
    /// pins a VM to its reservation's host.
    pinned_by_reservation: Vec<ContainerId>,
}

impl Operator {
    pub fn set_up(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        cell.note(|| format!("features: {:?}", Vec::from_iter(cell.features.iter())));
        let endpoint = |id: EndpointId| (id, format!("t{}", id.as_bytes()[0]), Default::default());
        let endpoints = TENANTS.map(endpoint).into();
        let bootstrap =
            Bootstrap { cell: CellId::from_bytes([1; 16]), clusters: Vec::new(), endpoints };
        let is_old = cell.features.has(Feature::Upgrade);
        let level = if is_old { OLD_LEVEL } else { FeatureLevel::NEWEST };
        cell.require(SYSTEM, CommandBody::FoundCell { bootstrap, level })?;
        // Advance the clock, because objects created in the first second would count as older than
        // the cell itself.
        cell.now += 1000;
        let clusters = if cell.features.has(Feature::Clusters) { cell.rng.within(2..4) } else { 1 };
        (0..clusters).try_for_each(|_| topology::add_cluster(cell))?;
        let initial: [(Action, Option<Feature>, u64); 8] = [
            (Operator::set_failover_clusters, Some(Feature::FailoverPolicy), clusters),
            (Operator::set_endpoint_clusters, Some(Feature::EndpointClusters), 1),
            (Operator::change_rules, None, cell.rng.within(0..4)),
            (Operator::reserve, Some(Feature::Reservation), 2),
            (Operator::reserve_gang, Some(Feature::Gang), 2),
            (Operator::use_reservation, None, 4),
            (Operator::run_vm, None, cell.rng.within(4..14)),
            (Operator::set_quota, Some(Feature::Quota), 1),
        ];
        for (action, needs, times) in initial {
            if needs.is_none_or(|feature| cell.features.has(feature)) {
                (0..times).try_for_each(|_| action(self, cell))?;
            }
        }
        cell.tick().map(drop)
    }

    pub fn act(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let features = cell.features;
        let possible = ACTIONS.iter().filter(|(.., needs)| needs.is_none_or(|it| features.has(it)));
        let weighted = possible.flat_map(|(action, weight, _)| (0..*weight).map(move |_| *action));
        cell.pick(weighted).map_or(Ok(()), |action| action(self, cell))
    }

    /// Ends the fault phase: raises the cell's feature level and enables failover. Some hosts stay
    /// dead, and some drains stay active.
    pub fn end_faults(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        self.upgrade(cell)?;
        for host in &cell.outages.dead_hosts - &cell.outages.lasting {
            if cell.rng.permille(500) {
                nodes::power_on(cell, host)?;
            }
        }
        nodes::detect(cell)?;
        allow_failovers(cell)
    }

    /// Brings back all dead hosts, and ends all drains.
    pub fn restore_hosts(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let hosts = cell.fleet.hosts().len();
        (0..hosts).try_for_each(|_| self.restore_host(cell))
    }

    fn upgrade(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let newest = FeatureLevel::NEWEST;
        if cell.fleet.feature_level() == newest {
            return Ok(());
        }
        let (nodes, certified_at) = (crate::simulation::fixture::address(1), Timestamp(0));
        let level_report = CommandBody::ReplicaSpeaks { replica: 1, newest, nodes, certified_at };
        cell.require(SYSTEM, level_report)?;
        cell.require(SYSTEM, CommandBody::RaiseLevel { to: newest, replicas: vec![1] })?;
        cell.history.set(Feature::Upgrade, true);
        self.pinned_by_reservation.drain(..).try_for_each(|id| properties::unpin(cell, id))
    }

    fn run_vm(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        if cell.fleet.containers().len() >= VMS_MAX {
            return self.change_vm(cell);
        }
        let (owner, spec) = (workload::tenant(cell), workload::placement_spec(cell));
        let new = workload::container(cell, owner, spec)?;
        let id = new.id;
        if clients::create(cell, owner, new)? && cell.rng.permille(900) {
            clients::start(cell, id)?;
        }
        Ok(())
    }

    fn change_vm(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let fleet = Arc::clone(&cell.fleet);
        let Some(vm) = cell.pick(fleet.containers().filter(|vm| !vm.is_system_vm())) else {
            return Ok(());
        };
        let id = vm.id;
        let command = match cell.rng.within(0..8) {
            0..2 => return clients::start(cell, id),
            2 => return properties::unpin(cell, id),
            3 => CommandBody::RestartContainer { id, order: None },
            4 => CommandBody::StopContainer { id, order: None },
            _ => CommandBody::RemoveContainer { id, force: true },
        };
        let should_run = matches!(command, CommandBody::RestartContainer { .. });
        if cell.apply(command)?.is_ok() && !should_run {
            cell.should_run.remove(&id);
        }
        Ok(())
    }

    fn migrate(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        properties::migrate_by_name(cell).map(drop)
    }

    fn reserve(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        reserve(cell, None)
    }

    fn reserve_gang(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let gang = GangId::random(cell.rng.source());
        reserve(cell, Some(gang))
    }

    fn use_reservation(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let fleet = Arc::clone(&cell.fleet);
        let free = fleet.reservations_of(SYSTEM).filter(|it| fleet.claimant(it.id).is_none());
        let Some(held) = cell.pick(free) else { return Ok(()) };
        if cell.rng.permille(100) {
            return cell.apply(CommandBody::Release { ids: vec![held.id] }).map(drop);
        }
        let created = properties::convert(cell, held)?;
        if fleet.feature_level() == OLD_LEVEL {
            self.pinned_by_reservation.extend(created);
        }
        Ok(())
    }

    fn change_rules(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let fleet = Arc::clone(&cell.fleet);
        let own = || fleet.rules().filter(|rule| fleet.service_of_rule(rule.id).is_none());
        if cell.rng.within(1..RULES_MAX as u64 * 2) < own().count() as u64 * 2
            && let Some(rule) = cell.pick(own())
        {
            return cell.require(SYSTEM, CommandBody::RemoveRule { id: rule.id });
        }
        let owner = if cell.rng.permille(500) { SYSTEM } else { TENANTS[0] };
        workload::rule(cell)
            .map_or(Ok(()), |rule| cell.require(owner, CommandBody::CreateRule(Box::new(rule))))
    }

    fn kill_hosts(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        self.faults += 1;
        properties::failure_domain(cell).into_iter().for_each(|host| nodes::power_off(cell, host));
        Ok(())
    }

    /// Brings a dead host back, or ends a drain.
    fn restore_host(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let fleet = Arc::clone(&cell.fleet);
        if let Some(host) = cell.pick(&cell.outages.dead_hosts - &cell.outages.lasting) {
            nodes::power_on(cell, host)?;
        }
        let lasting = cell.outages.lasting.clone();
        let Some(host) =
            cell.pick(fleet.hosts().filter(|it| it.maintenance && !lasting.contains(&it.id)))
        else {
            return Ok(());
        };
        let end = match fleet.cluster(host.cluster).filter(|it| it.drain.is_some()) {
            Some(cluster) => CommandBody::UndrainCluster { cluster: cluster.id },
            None => CommandBody::SetMaintenance { host: host.id, maintenance: false },
        };
        cell.require(SYSTEM, end)
    }

    fn set_cluster_policy(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        match (any_cluster(cell), cell.rng.permille(500)) {
            (Some(cluster), true) => topology::set_placement_policy(cell, cluster),
            (Some(cluster), false) => topology::set_availability_policy(cell, cluster),
            (None, _) => Ok(()),
        }
    }

    fn elect_leader(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        self.faults += 1;
        cell.elect_leader();
        Ok(())
    }

    fn drain_host(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let fleet = Arc::clone(&cell.fleet);
        let Some(host) = cell.pick(fleet.hosts().map(|host| host.id)) else { return Ok(()) };
        cell.require(SYSTEM, CommandBody::DrainHost { host })?;
        cell.record_coverage_on(Occasion::Drain, host);
        Ok(())
    }

    fn shut_down_host(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let (fleet, reboot) = (Arc::clone(&cell.fleet), cell.rng.permille(400));
        let Some(host) = cell.pick(fleet.hosts().map(|host| host.id)) else { return Ok(()) };
        cell.apply(CommandBody::ShutDownHost { host, reboot, policy: None }).map(drop)
    }

    fn drain_cluster(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let Some(cluster) = any_cluster(cell) else { return Ok(()) };
        let to = any_cluster(cell).filter(|to| *to != cluster && cell.rng.permille(400));
        let move_pinned = cell.rng.permille(500);
        cell.require(SYSTEM, CommandBody::DrainCluster { cluster, to, move_pinned })?;
        cell.fleet
            .hosts_of(cluster)
            .for_each(|host| cell.record_coverage_on(Occasion::Drain, host.id));
        Ok(())
    }

    /// Sets a tenant's quota for one resource to about its current usage.
    fn set_quota(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let id = workload::tenant(cell);
        let (used, mut quota) = (cell.fleet.usage(id), Quota::default());
        let percent = cell.rng.within(85..160);
        match cell.rng.within(0..4) {
            0 => quota.containers = Some(used.containers * percent as u32 / 100 + 1),
            1 => quota.cpu = Some(MilliCpus(used.cpu.0 * percent / 100 + 1)),
            2 => quota.memory = Some(Bytes(used.memory.0 * percent / 100 + 1)),
            _ => {}
        }
        let defaults = EndpointDefaults::default();
        cell.require(SYSTEM, CommandBody::ConfigureEndpoint { id, defaults, quota })
    }

    fn set_endpoint_clusters(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let policy =
            Box::new(EndpointPolicy { clusters: some_clusters(cell), ..Default::default() });
        let endpoint = workload::tenant(cell);
        cell.require(SYSTEM, CommandBody::SetEndpointPolicy { endpoint, policy, image_store: None })
    }

    fn set_failover_clusters(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        let Some(cluster) = any_cluster(cell) else { return Ok(()) };
        let clusters = cell.rng.permille(850).then(|| some_clusters(cell));
        cell.require(SYSTEM, CommandBody::SetFailoverClusters { cluster, clusters })
    }

    /// Removes a dead host if the cell allows it, or else adds a new host.
    fn change_hosts(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        cell.history.set(Feature::HostChanges, true);
        if let Some(host) = cell.pick(cell.outages.dead_hosts.clone())
            && cell.apply(CommandBody::RemoveHost { host })?.is_ok()
        {
            cell.outages.dead_hosts.remove(&host);
            return Ok(());
        }
        let cluster = any_cluster(cell).filter(|_| cell.fleet.hosts().len() < HOSTS_MAX);
        cluster.map_or(Ok(()), |cluster| topology::add_host(cell, cluster))
    }

    /// Removes a cluster that runs nothing, or else adds a new cluster.
    fn change_clusters(&mut self, cell: &mut Cell) -> Result<(), Violation> {
        cell.history.set(Feature::ClusterChanges, true);
        let fleet = Arc::clone(&cell.fleet);
        let is_idle =
            |id: &ClusterId| fleet.hosts_of(*id).all(|host| fleet.load_of_host(host).placed == 0);
        let idle = any_cluster(cell).filter(is_idle).filter(|_| fleet.clusters().len() > 1);
        let Some(cluster) = idle else {
            let has_room = fleet.hosts().len() < HOSTS_MAX;
            return if has_room { topology::add_cluster(cell) } else { Ok(()) };
        };
        for host in fleet.hosts_of(cluster).map(|host| host.id) {
            nodes::power_off(cell, host);
            cell.require(SYSTEM, CommandBody::HostSilent { host })?;
            if cell.apply(CommandBody::RemoveHost { host })?.is_ok() {
                cell.outages.dead_hosts.remove(&host);
            }
        }
        cell.apply(CommandBody::RemoveCluster { cluster }).map(drop)
    }
}

/// Enables failover in all clusters and releases their HA circuit breakers.
pub fn allow_failovers(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    for cluster in fleet.clusters().map(|cluster| cluster.id) {
        if fleet.is_braked(cluster) {
            cell.require(SYSTEM, CommandBody::ReleaseBrake { cluster })?;
        }
        let mut policy = Box::new(fleet.availability_policy(cluster).clone());
        if !std::mem::replace(&mut policy.armed, true) {
            cell.require(SYSTEM, CommandBody::SetAvailability { cluster, policy })?;
        }
    }
    Ok(())
}

fn reserve(cell: &mut Cell, gang: Option<GangId>) -> Result<(), Violation> {
    let (owner, mut spec) = (workload::tenant(cell), workload::placement_spec(cell));
    let origin = if gang.is_some() { "gang" } else { "reservation" };
    spec.labels.insert(ORIGIN.to_owned(), origin.to_owned());
    if spec.demand.datastore.is_none() && cell.rng.permille(200) {
        spec.demand.disk = Bytes::ZERO;
    }
    let count = cell.rng.within(if gang.is_some() { 2..4 } else { 1..3 });
    let request = PlacementRequest { gang, ..PlacementRequest::new(cell, owner, spec, count) };
    let hold_ms = cell.rng.permille(400).then(|| cell.rng.within(2_000..30_000));
    request.send(cell, PlaceMode::Hold { hold_ms }).map(drop)
}

fn any_cluster(cell: &mut Cell) -> Option<ClusterId> {
    let fleet = Arc::clone(&cell.fleet);
    cell.pick(fleet.clusters().map(|cluster| cluster.id))
}

fn some_clusters(cell: &mut Cell) -> BTreeSet<ClusterId> {
    cell.fleet.clusters().map(|cluster| cluster.id).filter(|_| cell.rng.permille(650)).collect()
}
