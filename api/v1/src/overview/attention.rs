//! Finds the problems that the overview lists as needing an operator's or tenant's attention.

use super::progress;
use super::progress::item;
use crate::machines::{self, Schedulers};
use crate::show;
use berth_api_operations::{clock, controllers::volume_schedules};
use berth_model::Health;
use berth_model::Record;
use berth_model::availability::{Finding, Incident};
use berth_model::missing_disk;
use berth_model::recovery::Hold;
use berth_model::self_check::PAUSED_LABEL;
use berth_model::view::AttentionView;
use berth_model::view::HoldView;
use berth_model::{Cluster, ContainerVm, EndpointId, Rule, VmState, Volume};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::Downtime;
use berth_scheduler_core::fleet::ORPHAN_OF;
use std::collections::BTreeMap;
use std::sync::Arc;

const ITEMS_PER_KIND_MAX: usize = 10;
/// Fraction of an endpoint's quota at which the overview warns that the quota is nearly used up.
const QUOTA_WARNING_RATIO: f64 = 0.9;

/// Returns the cell's problems for the overview, with at most `ITEMS_PER_KIND_MAX` per category,
/// and the number of problems omitted.
pub fn of_cell(fleet: &Fleet, schedulers: &Schedulers) -> (Vec<AttentionView>, u64) {
    let datastore_errors = fleet.datastore_problems();
    let datastores = fleet.datastores().filter_map(|datastore| {
        let alarm = fleet.datastore_alarm(datastore, &datastore_errors)?;
        Some(item(fleet.locks_of(datastore).are_broken(), "datastore", &datastore.name, alarm))
    });
    limited([
        cell(fleet, schedulers),
        machines(fleet, schedulers),
        fleet.clusters().filter_map(|it| cluster(fleet, it)).collect(),
        progress::maintenance(fleet),
        progress::blocked_drains(fleet, ITEMS_PER_KIND_MAX),
        hosts(fleet),
        awaited_hosts(fleet),
        datastores.collect(),
        progress::closed_datastores(fleet),
        unscanned_datastores(fleet),
        holds(fleet, EndpointId::SYSTEM),
        orphans(fleet),
        missing_disks(fleet, EndpointId::SYSTEM),
        failed_restores(fleet, EndpointId::SYSTEM),
        progress::services(fleet, EndpointId::SYSTEM),
        down_vms(fleet, EndpointId::SYSTEM),
        broken_vms(fleet, EndpointId::SYSTEM),
        progress::reservations(fleet, EndpointId::SYSTEM),
        violated_rules(fleet, EndpointId::SYSTEM),
        credentials(fleet, None),
        fleet.endpoints().filter_map(|endpoint| quota(fleet, endpoint.id)).collect(),
    ])
}

pub fn of_tenant(fleet: &Fleet, tenant: EndpointId) -> (Vec<AttentionView>, u64) {
    let summary = "nothing can start or fail over until the restored cell has heard from its hosts";
    let roll_call = fleet.roll_call().map(|_| item(true, "cell", &show::cell_name(fleet), summary));
    limited([
        roll_call.into_iter().collect(),
        holds(fleet, tenant),
        missing_disks(fleet, tenant),
        failed_restores(fleet, tenant),
        progress::services(fleet, tenant),
        down_vms(fleet, tenant),
        broken_vms(fleet, tenant),
        progress::reservations(fleet, tenant),
        violated_rules(fleet, tenant),
        credentials(fleet, Some(tenant)),
        quota(fleet, tenant).into_iter().collect(),
    ])
}

fn limited<const N: usize>(kinds: [Vec<AttentionView>; N]) -> (Vec<AttentionView>, u64) {
    let (mut listed, mut omitted) = (Vec::new(), 0);
    for mut items in kinds {
        items.sort_by_key(|item| !item.critical);
        omitted += items.len().saturating_sub(ITEMS_PER_KIND_MAX) as u64;
        listed.extend(items.into_iter().take(ITEMS_PER_KIND_MAX));
    }
    listed.sort_by_key(|item| !item.critical);
    (listed, omitted)
}

fn cell(fleet: &Fleet, schedulers: &Schedulers) -> Vec<AttentionView> {
    let (name, mut found) = (show::cell_name(fleet), Vec::new());
    let mut report = |critical, summary: String| found.push(item(critical, "cell", &name, summary));
    match &schedulers.group {
        None => report(
            true,
            "there is no leader: nothing can start or fail over, and this view may be outdated"
                .to_owned(),
        ),
        Some(group) => {
            for down in group.items.iter().filter(|member| member.running == Some(false)) {
                report(false, format!("scheduler {} is unreachable", down.id));
            }
        }
    }
    if let late @ 1.. = volume_schedules::overdue(fleet, clock::now()) {
        report(false, format!("volumes with a late scheduled snapshot or backup: {late}"));
    }
    if let Some(call) = fleet.roll_call() {
        report(
            true,
            format!("the restored cell is waiting for hosts: {} left", call.awaited.len()),
        );
    }
    found
}

fn machines(fleet: &Fleet, schedulers: &Schedulers) -> Vec<AttentionView> {
    let report = |machines::Finding { kind, name, is_critical, text, remedy, .. }| match kind {
        "scheduler" => item(
            is_critical,
            "cell",
            &show::cell_name(fleet),
            format!("scheduler {name} {text}; {remedy}"),
        ),
        _ => item(is_critical, kind, &name, format!("{text}; {remedy}")),
    };
    schedulers.findings(fleet).into_iter().map(report).collect()
}

fn cluster(fleet: &Fleet, cluster: &Cluster) -> Option<AttentionView> {
    let id = cluster.id;
    let (critical, text) = if fleet.is_braked(id) {
        (true, "the brake has suspended failover; see `berth ha release-brake`")
    } else if !fleet.availability_policy(id).armed {
        (false, "failover is disarmed; see `berth ha arm`")
    } else {
        return None;
    };
    Some(item(critical, "cluster", &cluster.name, text))
}

fn credentials(fleet: &Fleet, tenant: Option<EndpointId>) -> Vec<AttentionView> {
    let report = |it: berth_model::view::CredentialView| {
        let days = it.expires_at_ms.unwrap_or(0).saturating_sub(clock::now().0) / 86_400_000;
        let holder = it.holder.map(|name| format!(" of {name}")).unwrap_or_default();
        let summary =
            format!("{} {}{holder} expires in {days} days; replace or revoke it", it.kind, it.name);
        item(false, "cell", &show::cell_name(fleet), summary)
    };
    crate::users::expiring(fleet, tenant).into_iter().map(report).collect()
}

fn awaited_hosts(fleet: &Fleet) -> Vec<AttentionView> {
    let report = |name: &String| {
        let summary = format!(
            "has not answered the roll call; check its node's log, or run `berth host give-up {name}` \
             if it is lost"
        );
        item(false, "host", name, summary)
    };
    let awaited = fleet.roll_call().into_iter().flat_map(|call| &call.awaited);
    awaited.filter_map(|id| Some(report(&fleet.host(*id)?.facts.name))).collect()
}

fn unscanned_datastores(fleet: &Fleet) -> Vec<AttentionView> {
    let summary = "not scanned since the restore, so its newer disks are unknown; it needs an upgraded \
                   host that can read it, or `berth datastore forget`";
    let unscanned = fleet.datastores().filter(|it| fleet.needs_scan(it.id));
    unscanned.map(|it| item(false, "datastore", &it.name, summary)).collect()
}

fn orphans(fleet: &Fleet) -> Vec<AttentionView> {
    let summary = "its endpoint was lost in a recovery, so only operators see it; delete it, adopt its \
                   volumes, and create it again";
    let orphans =
        fleet.containers_of(EndpointId::SYSTEM).filter(|vm| vm.labels().contains_key(ORPHAN_OF));
    orphans.map(|vm| item(false, "container-vm", &vm.name, summary)).collect()
}

fn holds(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let has_outage = |id| {
        fleet.ready_replicas(id) == 0 && fleet.service(id).is_some_and(|it| it.spec.replicas > 0)
    };
    let report = |(record, view): (Record, HoldView)| {
        let is_down = matches!(record, Record::Service(id) if has_outage(id))
            || matches!(fleet.hold_on(&record), Some(Hold::OtherCopy(_)));
        item(is_down, "hold", &view.id, view.summary)
    };
    let mut all: Vec<_> = crate::holds::of(fleet, owner).collect();
    // Removed objects can be many, and must not crowd out the decisions that matter.
    all.sort_by_key(|(record, _)| fleet.hold_on(record) == Some(&Hold::DiskMissing));
    all.into_iter().map(report).collect()
}

fn missing_disks(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let summary = "its disk was missing at its last use; check its datastore and \
                   `berth replaced-disk ls`, then use it again, restore it or remove it";
    let volumes = fleet.volumes_without_disk().map(|it| ("volume", it.endpoint(), &it.name));
    let vms = fleet.containers_of(owner).filter(|vm| lacks_delta(vm));
    let all = volumes.chain(vms.map(|vm| ("container-vm", vm.endpoint(), &vm.name)));
    all.filter(|(_, endpoint, _)| [EndpointId::SYSTEM, *endpoint].contains(&owner))
        .map(|(kind, endpoint, name)| {
            item(true, kind, &format!("{}/{name}", show::endpoint_name(fleet, endpoint)), summary)
        })
        .collect()
}

/// Lists the volumes that an incomplete restore keeps closed, and those with a damaged backup.
fn failed_restores(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |volume: &Volume| {
        let is_idle = volume.job.as_ref().is_some_and(|it| !it.state.is_in_progress());
        let damage = fleet.extension(&berth_model::Record::Volume(volume.id)).damaged_backup();
        let (critical, summary) = match fleet.restore_problem(volume).filter(|_| is_idle) {
            Some(problem) => (true, problem.to_owned()),
            None => (false, format!("{}; take a new backup", damage?)),
        };
        let name = format!("{}/{}", show::endpoint_name(fleet, volume.endpoint()), volume.name);
        Some(item(critical, "volume", &name, summary))
    };
    let is_own = |it: &&Volume| [EndpointId::SYSTEM, it.endpoint()].contains(&owner);
    fleet.volumes().filter(is_own).filter_map(report).collect()
}

fn lacks_delta(vm: &ContainerVm) -> bool {
    matches!(&vm.state, VmState::Exited { exit, .. } if exit.error.starts_with(missing_disk::DELTA))
}

fn hosts(fleet: &Fleet) -> Vec<AttentionView> {
    let report = |incident: &Incident| {
        let (critical, state) = match incident.finding {
            Finding::Suspect => (false, "unresponsive"),
            Finding::AgentDown => (false, "its node is down, and its VMs keep running"),
            Finding::Partitioned => (false, "cut off from the leader, and its VMs keep running"),
            Finding::Isolated => (true, "isolated from the network"),
            Finding::Dead => (true, "dead"),
            Finding::Unheard => (true, "unresponsive, and its leases are unreadable"),
            Finding::DatastoreLost => (true, "has lost a datastore"),
        };
        item(
            critical,
            "host",
            &incident.host_name,
            format!("{state} (incident {})", incident.number),
        )
    };
    let is_expected =
        |it: &&Incident| fleet.host(it.host).is_some_and(|host| show::is_drained(fleet, host));
    fleet
        .silences()
        .chain(fleet.datastore_losses())
        .filter(|it| !is_expected(it))
        .map(report)
        .collect()
}

/// Lists the container VMs that are down. Omits VMs whose host is only suspected of having failed.
fn down_vms(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |(vm, reason): (&ContainerVm, Downtime)| {
        let (critical, summary) = describe_downtime(fleet, vm, reason)?;
        let name = format!("{}/{}", show::endpoint_name(fleet, vm.endpoint()), vm.name);
        Some(item(critical, "container-vm", &name, summary))
    };
    fleet
        .down_vms(owner)
        .into_iter()
        .filter(|(vm, _)| !lacks_delta(vm))
        .filter_map(report)
        .collect()
}

/// Lists the container VMs that do not work, although they wait for neither a host nor a restart.
fn broken_vms(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let hosts = fleet.hosts().filter(|it| it.is_connected());
    let paused: BTreeMap<_, _> =
        hosts.filter_map(|it| Some((it.id, it.facts.labels.get(PAUSED_LABEL)?))).collect();
    let report = |vm: &ContainerVm| {
        let listed = vm.state.charged().and_then(|(host, _)| paused.get(&host));
        let is_unhealthy =
            vm.health == Some(Health::Unhealthy) && vm.task().is_none() && !vm.is_paused();
        let (critical, summary) = if listed.is_some_and(|ids| ids.contains(&vm.id.short())) {
            (true, "paused, because a disk cannot be written; it resumes once its datastore works and has space".to_owned())
        } else if is_unhealthy && matches!(vm.state, VmState::Running { stop: None, .. }) {
            (false, "its health check fails".to_owned())
        } else {
            let why = Fleet::failed_restart(vm).filter(|_| !lacks_delta(vm))?;
            (
                true,
                format!(
                    "berth stopped it, and its next start failed: {why}; start, stop or remove it"
                ),
            )
        };
        let name = format!("{}/{}", show::endpoint_name(fleet, vm.endpoint()), vm.name);
        Some(item(critical, "container-vm", &name, summary))
    };
    fleet.containers_of(owner).filter_map(report).collect()
}

/// Returns whether a container VM's downtime is a critical problem, and a one-line summary for the
/// overview.
fn describe_downtime(fleet: &Fleet, vm: &ContainerVm, reason: Downtime) -> Option<(bool, String)> {
    if let VmState::Pending { refused: Some(why) } | VmState::Waiting { refused: Some(why), .. } =
        &vm.state
    {
        // The item of a task's service says whether the outage is critical.
        return Some((fleet.is_admitted(vm) && vm.task().is_none(), format!("not placed: {why}")));
    }
    let exit = if let VmState::Exited { exit, .. } = &vm.state { Some(exit) } else { None };
    let incident = || fleet.incident_of(vm.state.charged()?.0);
    Some(match reason {
        Downtime::Lost => {
            let incident = incident()?;
            let why = show::why_down(fleet, incident, vm);
            (true, format!("down, because host {} is dead: {why}", incident.host_name))
        }
        Downtime::Unknown => {
            let incident = incident().filter(|it| it.finding != Finding::Suspect)?;
            let why = show::why_down(fleet, incident, vm);
            (
                true,
                format!("may be down, because host {} is unreachable: {why}", incident.host_name),
            )
        }
        Downtime::Recovering => {
            let (incident, _) = fleet.casualty(vm.id)?;
            let why = show::why_down(fleet, incident, vm);
            (false, format!("failing over from host {}: {why}", incident.host_name))
        }
        Downtime::Failed => {
            (true, format!("its host has failed, and its last start failed too: {}", exit?.error))
        }
        Downtime::Restarting => {
            let (count, code) = (vm.restarts.count, exit?.code);
            (false, format!("keeps exiting: {count} restarts, last exit code {code}"))
        }
        Downtime::Frozen => {
            let host = show::host_name(fleet, vm.last_host?);
            (false, format!("stopped until host {host} is back, or until it is started"))
        }
        Downtime::Unplaced => return None,
    })
}

fn violated_rules(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |(rule, members): (&Arc<Rule>, usize)| {
        let name = format!("{}/{}", show::endpoint_name(fleet, rule.meta.endpoint), rule.name);
        let kind = rule.spec.kind.name();
        let placements = if members == 1 { "placement violates" } else { "placements violate" };
        item(false, "rule", &name, format!("{members} {placements} this required `{kind}` rule"))
    };
    fleet.violated_rules(owner).into_iter().map(report).collect()
}

fn quota(fleet: &Fleet, id: EndpointId) -> Option<AttentionView> {
    let shares = show::quotas(fleet, id).into_iter().filter_map(|(resource, used, limit)| {
        let share = used / limit.filter(|limit| *limit > 0.0)?;
        let resource = resource.replace("_cores", "").replace("image_bytes", "image size");
        let resource = resource.replace("_bytes", "").replace("_vms", " VMs");
        (share >= QUOTA_WARNING_RATIO).then(|| format!("{resource} {:.0}%", share * 100.0))
    });
    let shares: Vec<String> = shares.collect();
    let summary = format!("near its quota: {}", shares.join(", "));
    (!shares.is_empty()).then(|| item(false, "endpoint", &show::endpoint_name(fleet, id), summary))
}
