//! Renders a service as `docker service ls` and `inspect` show it.

use super::request::{RestartPolicy, ServiceRequest};
use crate::filter::Filters;
use crate::time;
use berth_model::service::{Rollout, RolloutState, Service};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::services;
use serde_json::{Value, json};

/// Filters that `GET /services` supports.
pub const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

pub fn passes(service: &Service, filters: &Filters) -> bool {
    filters.pass("id", |prefix| service.id.to_string().starts_with(prefix))
        && filters.pass("name", |prefix| service.name().starts_with(prefix))
        && filters.pass("mode", |mode| mode == "replicated")
        && filters.pass("runtime", |runtime| runtime == "container")
        && filters.pass_labels(&service.spec.labels)
}

pub fn show(fleet: &Fleet, service: &Service, with_defaults: bool) -> Value {
    let mut request = ServiceRequest::stored(&service.spec.document);
    request.name.clone_from(&service.spec.name);
    // Earlier releases stored the policy as it was sent.
    request.task_template.restart_policy.iter_mut().for_each(RestartPolicy::complete);
    if with_defaults {
        request.insert_defaults();
    }
    let spec = request.document();
    let endpoint = endpoint(fleet, service, &spec["EndpointSpec"]);
    let mut shown = json!({
        "ID": service.id,
        "Version": {"Index": service.version()},
        "CreatedAt": time::show(service.meta.created_at),
        "UpdatedAt": time::show(service.updated_at),
        "Spec": spec,
        "Endpoint": endpoint,
    });
    if let Some(previous) = &service.previous {
        shown["PreviousSpec"] = ServiceRequest::stored(&previous.document).document();
    }
    if let Some(rollout) = &service.rollout {
        shown["UpdateStatus"] = update_status(fleet, service, rollout);
    }
    shown
}

/// Renders `ServiceStatus`. Only ready replicas count as running.
pub fn show_status(fleet: &Fleet, service: &Service) -> Value {
    json!({
        "RunningTasks": fleet.ready_replicas(service.id),
        "DesiredTasks": service.spec.replicas,
        "CompletedTasks": 0,
    })
}

/// `spec` is the service's `EndpointSpec`, or null.
fn endpoint(fleet: &Fleet, service: &Service, spec: &Value) -> Value {
    let mut endpoint = json!({"Spec": {}});
    if spec.is_object() {
        endpoint["Spec"] = spec.clone();
    }
    let ports =
        service.ports.iter().take(service.spec.ports.len()).enumerate().map(|(position, port)| {
            let mut shown = json!({
                "Protocol": port.protocol.to_string(),
                "TargetPort": port.port,
                "PublishedPort": port.taken,
                "PublishMode": "ingress",
            });
            for field in ["Name", "PublishMode"] {
                if let Some(value) = spec["Ports"][position].get(field) {
                    shown[field] = value.clone();
                }
            }
            shown
        });
    let addresses = service.addresses.iter().filter_map(|(id, address)| {
        let address = format!("{address}/{}", fleet.network(*id)?.subnet.prefix);
        Some(json!({"NetworkID": id, "Addr": address}))
    });
    let lists: [(&str, Vec<Value>); 2] =
        [("Ports", ports.collect()), ("VirtualIPs", addresses.collect())];
    for (name, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
        endpoint[name] = Value::Array(list);
    }
    endpoint
}

fn update_status(fleet: &Fleet, service: &Service, rollout: &Rollout) -> Value {
    let summary = match rollout.state {
        RolloutState::Updating => "update in progress",
        RolloutState::Paused => "update paused",
        RolloutState::Completed => "update completed",
        RolloutState::RollbackStarted => "rollback in progress",
        RolloutState::RollbackPaused => "rollback paused",
        RolloutState::RollbackCompleted => "rollback completed",
    };
    let mut message = summary.to_owned();
    if !rollout.reason.is_empty() {
        message = format!("{message}: {}", rollout.reason);
    }
    let is_short = fleet.ready_replicas(service.id) < service.spec.replicas;
    if (rollout.state.is_running() || is_short && !rollout.state.is_paused())
        && let Some(problem) = services::status(fleet, service).problem
    {
        message = format!("{message}; {problem}");
    }
    let mut status = json!({
        "State": rollout.state.name(),
        "StartedAt": time::show(rollout.started_at),
        "Message": message,
    });
    if let Some(completed_at) = rollout.completed_at {
        status["CompletedAt"] = json!(time::show(completed_at));
    }
    status
}
