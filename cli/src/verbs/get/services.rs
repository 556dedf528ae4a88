//! Table columns for services, tasks, secrets and configs.

use super::Columns;
use berth_cli_base::units;
use berth_client::view::{PublishedPortView, SecretView, ServiceView, TaskView};

pub const SERVICES: Columns<ServiceView> = Columns {
    header: &["name", "endpoint", "ready", "up to date", "image", "ports", "status"],
    row: |service| {
        let port = |it: &PublishedPortView| {
            format!("{}->{}/{}", it.host_port, it.port, units::word(&it.protocol))
        };
        vec![
            service.name.clone(),
            service.meta.endpoint.clone(),
            format!("{}/{}", service.ready, service.replicas),
            service.up_to_date.to_string(),
            service.image.clone(),
            service.ports.iter().map(port).collect::<Vec<_>>().join(","),
            status(service),
        ]
    },
    name: |service| &service.name,
};

pub const TASKS: Columns<TaskView> = Columns {
    header: &["name", "phase", "state", "up to date", "host", "image", "problem"],
    row: |task| {
        let state = match (task.ready, task.draining) {
            (true, _) => "ready",
            (false, true) => "draining",
            (false, false) => task.state.phase(),
        };
        vec![
            task.name.clone(),
            task.phase.clone(),
            state.to_owned(),
            if task.up_to_date { "yes" } else { "no" }.to_owned(),
            task.host.clone().unwrap_or_default(),
            task.image.clone(),
            task.problem.clone().unwrap_or_default(),
        ]
    },
    name: |task| &task.name,
};

pub const SECRETS: Columns<SecretView> = Columns {
    header: &["name", "endpoint", "created", "key"],
    row: |secret| {
        let mut row = config_row(secret);
        row.push(secret.key_fingerprint.clone().unwrap_or_default());
        row
    },
    name: |secret| &secret.name,
};

pub const CONFIGS: Columns<SecretView> = Columns {
    header: &["name", "endpoint", "created"],
    row: config_row,
    name: |config| &config.name,
};

fn config_row(config: &SecretView) -> Vec<String> {
    vec![config.name.clone(), config.meta.endpoint.clone(), units::time(config.meta.created_at_ms)]
}

fn status(service: &ServiceView) -> String {
    let rollout = service.rollout.as_ref().map(|it| it.state.as_str());
    match (&service.problem, rollout) {
        (Some(problem), _) => problem.as_str(),
        (None, Some("rollback_completed")) if service.converged => "rolled back",
        (None, _) if service.converged => "converged",
        (None, Some("updating")) => "updating",
        (None, Some("rollback_started")) => "rolling back",
        (None, _) => "converging",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_client::view::MetaView;
    use serde_json::json;

    #[test]
    fn service_row_shows_replicas_ports_and_the_reason_for_a_delay() {
        let mut view = json!({
            "id": "1", "name": "web", "version": 1, "updated_at_ms": 0, "image": "nginx",
            "replicas": 3, "ready": 2, "up_to_date": 1, "min_ready": 2, "converged": false,
            "has_previous_spec": true, "rollout": {"state": "updating", "started_at_ms": 0},
            "ports": [{"port": 80, "protocol": "tcp", "host_address": "0.0.0.0", "host_port": 8080}],
        });
        let meta = json!(MetaView { endpoint: "shop".to_owned(), ..MetaView::default() });
        view.as_object_mut().unwrap().extend(meta.as_object().unwrap().clone());
        let mut service: ServiceView = serde_json::from_value(view).unwrap();
        assert_eq!(
            (SERVICES.row)(&service).join(" "),
            "web shop 2/3 1 nginx 8080->80/tcp updating"
        );
        service.problem = Some("no suitable host".to_owned());
        assert_eq!(status(&service), "no suitable host");
    }
}
