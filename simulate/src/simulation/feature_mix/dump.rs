//! The state of a cell as text, for the end of the trace of a failed run.

use super::cell::Cell;
use berth_model::{DatastoreId, Demand, VmState};
use std::collections::BTreeMap;

pub fn lines(cell: &Cell) -> Vec<String> {
    let fleet = &cell.fleet;
    let store = |id: DatastoreId| fleet.datastore(id).map_or("", |it| it.name.as_str());
    let clusters = fleet.clusters().map(|it| {
        let policy = &it.policy;
        let modes = (policy.strategy, &policy.admission, policy.preemption);
        format!("{} {} {modes:?} {:?} {:?}", it.name, it.id, it.failover_clusters, it.drain)
    });
    let endpoints =
        fleet.endpoints().map(|it| format!("{} {:?} {:?}", it.name, it.policy.clusters, it.quota));
    let hosts = fleet.hosts().map(|it| {
        let (facts, free) = (&it.facts, fleet.free_on_host(it));
        let stores: Vec<_> = facts.datastores.keys().map(|id| store(*id)).collect();
        let state = (&it.state, it.maintenance, facts.labels.get("tier"), &facts.supply.domain);
        format!(
            "{} {} {} {state:?} {} {} {stores:?}",
            facts.name, it.id, facts.cluster, free.cpu, free.memory
        )
    });
    let rules = fleet.rules().map(|it| format!("{} {} {:?}", it.name, it.meta.endpoint, it.spec));
    let request = |demand: &Demand, labels: &BTreeMap<String, String>| {
        let volumes: Vec<_> =
            demand.disks.iter().filter_map(|it| it.datastore).map(store).collect();
        let pins = (demand.host, demand.cluster, demand.datastore.map(store));
        let more =
            (demand.priority, demand.numa, &demand.resources, demand.host_labels.get("tier"));
        format!("{} {} {pins:?} {more:?} {volumes:?} {labels:?}", demand.cpu, demand.memory_class())
    };
    let vms = fleet.containers().map(|vm| {
        #[expect(clippy::wildcard_enum_match_arm, reason = "only refusals are shown")]
        let place = match &vm.state {
            VmState::Waiting { refused: Some(why), .. } => why.to_string(),
            _ => cell.host_name(cell.host_of(vm.id)).to_owned(),
        };
        let delta = vm.datastore.map_or("", store);
        let request = request(&vm.spec.demand, vm.labels());
        format!(
            "{} {} {} {} [{place}] {delta} {request}",
            vm.name,
            vm.endpoint(),
            vm.epoch,
            vm.state.name()
        )
    });
    let reservations = fleet.reservations().map(|it| {
        let request = request(&it.wish.demand, &it.wish.labels);
        format!(
            "{} {} [{}] {request}",
            it.id,
            it.meta.endpoint,
            cell.host_name(Some(it.place.host))
        )
    });
    let services = fleet.services().map(|it| format!("{it:?}"));
    let settings = clusters.chain(endpoints).chain(hosts).chain(rules).chain(services);
    settings.chain(vms).chain(reservations).collect()
}
