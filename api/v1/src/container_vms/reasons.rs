//! Explains why a container VM is on its host, or why it has none.
//!
//! The cell does not store the scores of a past decision. The reasons are the event that brought the
//! container VM to its host, as long as the cell retains it, and the constraints that apply now.

use super::container;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::CONSISTENCY;
use crate::request::{reading, with_freshness};
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::{Caller, RequiredAccess};
use berth_api_operations::cluster_reason::cluster_reason;
use berth_model::availability::{AffectedVm, RecoveryState};
use berth_model::mobility::{Migration, MigrationMode, MigrationOutcome};
use berth_model::view::PlacementReasonsView;
use berth_model::{Access, ContainerVm, Host, Strategy, Strength, VmState};
use berth_scheduler::Fleet;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/container-vms/{container}/placement",
    id: "explainPlacement",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "container-vms",
    summary: "Explain why a container VM is on its host, or why it has none.",
    parameters: &[&[container("web-1"), CONSISTENCY]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The reasons.",
        content: &[Content::Json(schema_of::<PlacementReasonsView>)],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous],
    links: &[],
    handler: handler!(explain),
}];

async fn explain(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    let mut reasons = match (&vm.state, vm.state.charged().and_then(|(id, _)| fleet.host(id))) {
        (_, Some(host)) => vec![arrival(fleet, vm, host)],
        (
            VmState::Pending { refused: Some(why) } | VmState::Waiting { refused: Some(why), .. },
            _,
        ) => {
            vec![format!("It is not placed: {why}.")]
        }
        (VmState::Pending { .. } | VmState::Waiting { .. }, _) => {
            vec!["It is waiting for the scheduler.".to_owned()]
        }
        _ => vec![
            "It is not running, so it has no host. The scheduler chooses one at each start."
                .to_owned(),
        ],
    };
    if let Some(cluster) =
        fleet.cluster_of(vm).filter(|_| fleet.clusters_of(vm.endpoint()).count() > 1)
    {
        reasons.push(format!("It is in cluster {}: {}.", cluster.name, cluster_reason(fleet, vm)));
    }
    reasons.extend(constraints(fleet, &call.caller, vm));
    Ok(with_freshness(HttpResponse::Ok().json(PlacementReasonsView { reasons }), &reading))
}

/// Explains how the current run was placed on `host`.
fn arrival(fleet: &Fleet, vm: &ContainerVm, host: &Host) -> String {
    let name = &host.facts.name;
    let migration = fleet.ended_migrations().rev().find(|one| {
        one.container == vm.id && matches!(one.outcome(), Some(MigrationOutcome::Moved(_)))
    });
    // The migration explains the placement only if the VM has not been restarted since. A migration
    // that is not live itself starts a new run, so allow for one more epoch.
    let is_current = |one: &&Migration| {
        one.to == host.id
            && one.epoch.0 + u64::from(one.manner != MigrationMode::Live) >= vm.epoch.0
    };
    if let Some(one) = migration.filter(is_current) {
        let from = show::host_name(fleet, one.from);
        return format!("It was migrated from {from} to {name}: {}.", one.reason.text);
    }
    let is_restart = |(_, lost): &(_, &AffectedVm)| match lost.fate {
        RecoveryState::Restarting { .. } => true,
        // Check that the current run is the run that HA restarted. Matching the host is not enough,
        // because a later start may have placed the VM on the same host.
        RecoveryState::Restarted { host: on } => {
            let is_that_run = vm.epoch.0 == lost.epoch.0 + 1
                || matches!(vm.state, VmState::Running { started_at, .. } if started_at <= lost.since);
            on == host.id && is_that_run
        }
        RecoveryState::Fenced | RecoveryState::Queued | RecoveryState::Ended => false,
    };
    if let Some((incident, _)) = fleet.last_loss_of(vm.id).filter(is_restart) {
        let (from, number) = (&incident.host_name, incident.number);
        return format!("It failed over from {from} to {name} in incident {number}.");
    }
    if vm.spec.demand.host.is_some() {
        return format!("It is pinned to {name}.");
    }
    let preference = match fleet.cluster(host.cluster).map(|cluster| cluster.policy.strategy) {
        Some(Strategy::Pack) => "pack, which prefers the fullest host",
        Some(Strategy::Balance) => {
            "balance, which keeps the CPU and memory utilization of a host close"
        }
        Some(Strategy::Spread) | None => {
            "spread, which prefers the host with the fewest container VMs"
        }
    };
    format!(
        "The scheduler chose {name} at its start, among the hosts that had room and met its constraints. The cluster's strategy is {preference}."
    )
}

fn constraints(fleet: &Fleet, caller: &Caller, vm: &ContainerVm) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(datastore) = vm.datastore.and_then(|id| fleet.datastore(id)) {
        let reach = if datastore.hosts.len() == 1 {
            "which only one host reaches"
        } else {
            "so its host must reach that datastore"
        };
        found.push(format!("Its disk is on {}, {reach}.", datastore.name));
    }
    for (name, value) in vm.spec.demand.host_labels.iter().filter(|it| !it.0.starts_with("berth."))
    {
        found.push(format!("Its host must have the label {name}={value}."));
    }
    // List only the stored placement rules that the caller may see. This omits the rules that berth
    // derives itself, and other tenants' rules.
    let matched = fleet.matched(vm.endpoint(), vm.labels());
    let rules = matched.iter().filter_map(|matched| fleet.rule(matched.rule.id));
    for rule in rules.filter(|rule| caller.reaches(rule.meta.endpoint)) {
        let strength =
            if rule.spec.strength == Strength::Required { "required" } else { "preferred" };
        found.push(format!(
            "The {strength} rule {} ({}) applies to it.",
            rule.name,
            rule.spec.kind.name()
        ));
    }
    found
}
