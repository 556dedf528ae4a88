//! Renders events for `docker events`.

use super::filter::Filters;
use super::network::{self, nic};
use super::version::ApiVersion;
use super::volume;
use berth_model::container::NetworkMode;
use berth_model::{DockerAction, DockerEvent, DockerEventSubject};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Filters accepted by `GET /events`. Some filters select object types that berth does not have.
pub const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

/// One line of `GET /events`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub kind: &'static str,
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    /// Event time in nanoseconds since 1970.
    pub time_ns: u64,
}

/// Converts one stored Docker event into the messages that `docker events` shows, in order. A
/// container's start or exit can also produce a network `connect` or `disconnect` message.
pub fn messages(event: &DockerEvent) -> Vec<Message> {
    let docker_action = &event.told.deed;
    let time_ns = event.at.0.saturating_mul(1_000_000);
    let (mut action, more) = action_of(docker_action);
    let (kind, id, mut attributes) = match &event.told.subject {
        // A prune event refers to no specific container.
        DockerEventSubject::Container { .. }
            if matches!(docker_action, DockerAction::Pruned { .. }) =>
        {
            ("container", String::new(), BTreeMap::new())
        }
        DockerEventSubject::Container { id, name, image, labels, .. } => {
            let mut attributes = labels.clone();
            attributes.insert("name".to_owned(), name.clone());
            attributes.insert("image".to_owned(), image.clone());
            ("container", id.to_string(), attributes)
        }
        DockerEventSubject::Image { id, name, labels } => {
            let mut attributes = labels.clone();
            // A prune event refers to no specific image and has no name.
            if !name.is_empty() {
                attributes.insert("name".to_owned(), name.clone());
            }
            ("image", id.clone(), attributes)
        }
        // A prune event refers to no specific volume.
        DockerEventSubject::Volume { name } if name.is_empty() => {
            ("volume", String::new(), BTreeMap::new())
        }
        DockerEventSubject::Volume { name } => {
            let driver = ("driver".to_owned(), volume::DRIVER.to_owned());
            ("volume", name.clone(), [driver].into())
        }
        // A prune event refers to no specific network.
        DockerEventSubject::Network { name, .. } if name.is_empty() => {
            ("network", String::new(), BTreeMap::new())
        }
        DockerEventSubject::Network { id, name, container, outer } => {
            let driver = if *outer { network::EXTERNAL } else { network::DRIVER };
            let mut attributes = network_attributes(name, driver);
            if let Some(container) = container {
                attributes.insert("container".to_owned(), container.to_string());
            }
            ("network", id.to_string(), attributes)
        }
        DockerEventSubject::Service { id, attributes } => {
            ("service", id.to_string(), attributes.clone())
        }
        DockerEventSubject::Secret { id, name, is_config } => {
            let kind = if *is_config { "config" } else { "secret" };
            (kind, id.to_string(), [("name".to_owned(), name.clone())].into())
        }
    };
    if scope_of(kind) == "swarm" && *docker_action == DockerAction::Removed {
        "remove".clone_into(&mut action);
    }
    attributes.extend(more.into_iter().map(|(name, value)| (name.to_owned(), value)));
    let own = Message { kind, action, id, attributes, time_ns };
    let connection = if *docker_action == DockerAction::Started {
        "connect"
    } else if matches!(docker_action, DockerAction::Died { .. }) {
        "disconnect"
    } else {
        return vec![own];
    };
    let DockerEventSubject::Container { id, network: mode, .. } = &event.told.subject else {
        return vec![own];
    };
    let driver = match mode {
        NetworkMode::None => "null",
        NetworkMode::Egress => network::DRIVER,
        // Add no network message: for a container with attached networks, the fleet itself records
        // a connect or disconnect event for each network.
        NetworkMode::Attached(_) => return vec![own],
    };
    let name = nic::network_mode(mode);
    let mut attributes = network_attributes(name, driver);
    attributes.insert("container".to_owned(), id.to_string());
    let other = Message {
        kind: "network",
        action: connection.to_owned(),
        id: network::predefined_id(event.endpoint, name).to_string(),
        attributes,
        time_ns,
    };
    vec![other, own]
}

fn scope_of(kind: &str) -> &'static str {
    if matches!(kind, "service" | "secret" | "config") { "swarm" } else { "local" }
}

fn network_attributes(name: &str, driver: &str) -> BTreeMap<String, String> {
    [("name".to_owned(), name.to_owned()), ("type".to_owned(), driver.to_owned())].into()
}

type EventAttributes = Vec<(&'static str, String)>;

/// Returns the name that `docker events` shows for an action, and the attributes specific to that
/// action, such as `exitCode`.
fn action_of(docker_action: &DockerAction) -> (String, EventAttributes) {
    let entry = |entry: &str, more: EventAttributes| (entry.to_owned(), more);
    match docker_action {
        DockerAction::Created => entry("create", vec![]),
        DockerAction::Started => entry("start", vec![]),
        DockerAction::Died { code, lasted_ms, .. } => entry(
            "die",
            vec![("exitCode", code.to_string()), ("execDuration", (lasted_ms / 1000).to_string())],
        ),
        DockerAction::OutOfMemory => entry("oom", vec![]),
        DockerAction::WritesMayBeLost => entry("writes-may-be-lost", vec![]),
        DockerAction::Removed => entry("destroy", vec![]),
        DockerAction::Renamed { before } => {
            entry("rename", vec![("oldName", format!("/{before}"))])
        }
        DockerAction::Paused => entry("pause", vec![]),
        DockerAction::Unpaused => entry("unpause", vec![]),
        DockerAction::Updated => entry("update", vec![]),
        DockerAction::Checked(health) => {
            entry(&format!("health_status: {}", health.name()), vec![])
        }
        DockerAction::Signalled { signal } => entry("kill", vec![("signal", signal.to_string())]),
        DockerAction::Stopped => entry("stop", vec![]),
        DockerAction::Restarted => entry("restart", vec![]),
        DockerAction::Attached => entry("attach", vec![]),
        DockerAction::Detached => entry("detach", vec![]),
        DockerAction::Resized { rows, columns } => {
            entry("resize", vec![("height", rows.to_string()), ("width", columns.to_string())])
        }
        DockerAction::ProcessesListed => entry("top", vec![]),
        DockerAction::Exported => entry("export", vec![]),
        DockerAction::PathRead { path } => entry("archive-path", vec![("path", path.clone())]),
        DockerAction::PathWritten { path } => entry("extract-to-dir", vec![("path", path.clone())]),
        DockerAction::ExecCreated { exec, command } => {
            entry(&format!("exec_create: {command}"), vec![("execID", exec.to_string())])
        }
        DockerAction::ExecStarted { exec, command } => {
            entry(&format!("exec_start: {command}"), vec![("execID", exec.to_string())])
        }
        DockerAction::ExecDetached { exec } => {
            entry("exec_detach", vec![("execID", exec.to_string())])
        }
        DockerAction::ExecEnded { exec, code } => {
            entry("exec_die", vec![("execID", exec.to_string()), ("exitCode", code.to_string())])
        }
        DockerAction::Committed { comment } => entry("commit", vec![("comment", comment.clone())]),
        DockerAction::Deleted => entry("delete", vec![]),
        DockerAction::Imported => entry("import", vec![]),
        DockerAction::Loaded => entry("load", vec![]),
        DockerAction::Pulled => entry("pull", vec![]),
        DockerAction::Pushed => entry("push", vec![]),
        DockerAction::Saved => entry("save", vec![]),
        DockerAction::Tagged => entry("tag", vec![]),
        DockerAction::Untagged => entry("untag", vec![]),
        DockerAction::Connected => entry("connect", vec![]),
        DockerAction::Disconnected => entry("disconnect", vec![]),
        DockerAction::Pruned { reclaimed } => {
            entry("prune", vec![("reclaimed", reclaimed.0.to_string())])
        }
    }
}

/// Whether a message passes the client's filters, following Docker Engine's rules.
pub fn passes(message: &Message, filters: &Filters) -> bool {
    let attribute = |name: &str| message.attributes.get(name).map_or("", String::as_str);
    // A filter on an object, such as `container=NAME`, matches only events of that object type. For
    // example, a container name matches no network event.
    let fits = |kind: &str| {
        filters.pass(kind, |value| {
            message.kind == kind
                && !value.is_empty()
                && (message.id.starts_with(value) || attribute("name").starts_with(value))
        })
    };
    let image = if message.kind == "image" { "name" } else { "image" };
    let bare = |name: &str| match name.rsplit_once(':') {
        Some((bare, tag)) if !tag.contains('/') => bare.to_owned(),
        Some(_) | None => name.to_owned(),
    };
    filters.pass("type", |value| value == message.kind)
        && filters.pass("scope", |value| value == scope_of(message.kind))
        && filters.pass("event", |value| event_fits(value, &message.action))
        && ["container", "network", "volume", "plugin", "node", "service", "secret", "config"]
            .into_iter()
            .all(fits)
        && filters.pass("daemon", |_| message.kind == "daemon")
        && filters.pass("image", |value| {
            let name = attribute(image);
            let named = [message.id.as_str(), name];
            matches!(message.kind, "container" | "image")
                && named.into_iter().any(|name| value == name || value == bare(name))
        })
        && filters.pass_labels(&message.attributes)
}

/// Matches an `event` filter. `exec_start`, `exec_create` and `health_status` match regardless of
/// the command or status that follows.
fn event_fits(value: &str, action: &str) -> bool {
    match value {
        "health_status" | "exec_create" | "exec_start" => action.starts_with(value),
        _ => value == action,
    }
}

pub fn show(message: &Message) -> Value {
    let mut rendered = json!({
        "Type": message.kind,
        "Action": message.action,
        "Actor": {"ID": message.id, "Attributes": message.attributes},
        "scope": scope_of(message.kind),
        "time": message.time_ns / 1_000_000_000,
        "timeNano": message.time_ns,
    });
    // Clients from before API 1.22 read the legacy fields `status`, `id` and `from`.
    if matches!(message.kind, "container" | "image") {
        rendered["status"] = json!(message.action);
        rendered["id"] = json!(message.id);
    }
    if let ("container", Some(image)) = (message.kind, message.attributes.get("image")) {
        rendered["from"] = json!(image);
    }
    rendered
}

/// Whether clients of API `version` know this kind of message.
pub fn exists_in(message: &Message, version: ApiVersion) -> bool {
    !(version.is_before(46) && message.kind == "image" && message.action == "create")
}

/// Whether a message is within the requested time range. The bounds are in nanoseconds since 1970.
pub fn is_between(message: &Message, since: Option<u64>, until: Option<u64>) -> bool {
    since.is_none_or(|since| message.time_ns >= since)
        && until.is_none_or(|until| message.time_ns <= until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{
        ContainerId, DockerEventBody, EndpointId, Epoch, ExecId, Health, NetworkId, Timestamp,
    };

    fn event(docker_action: DockerAction) -> DockerEvent {
        let subject = DockerEventSubject::Container {
            id: ContainerId::from_bytes([7; 32]),
            name: "web".to_owned(),
            image: "nginx:1".to_owned(),
            network: NetworkMode::Egress,
            labels: [("app".to_owned(), "x".to_owned())].into(),
        };
        let endpoint = EndpointId::from_bytes([1; 16]);
        DockerEvent {
            index: 5,
            at: Timestamp(7_500),
            endpoint,
            told: DockerEventBody { subject, deed: docker_action },
        }
    }

    fn check(filters: &str) -> String {
        let exec = ExecId::from_bytes([7; 32]);
        let actions = [
            DockerAction::Created,
            DockerAction::Started,
            DockerAction::ExecStarted { exec, command: "sh -c x".to_owned() },
            DockerAction::Checked(Health::Healthy),
            DockerAction::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 },
        ];
        let filters = Filters::parse(filters, FILTERS).unwrap();
        let all = actions.into_iter().flat_map(|docker_action| messages(&event(docker_action)));
        let selected = all.filter(|message| passes(message, &filters));
        selected.map(|message| message.action).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn container_lifecycle_includes_network_events() {
        let all = "create, connect, start, exec_start: sh -c x, health_status: healthy, disconnect, \
                   die";
        assert_eq!(check(""), all);
    }

    #[test]
    fn event_filters_match_like_docker_engine() {
        assert_eq!(check(r#"{"type":["network"]}"#), "connect, disconnect");
        assert_eq!(check(r#"{"event":["exec_start","die"]}"#), "exec_start: sh -c x, die");
        assert_eq!(check(r#"{"container":["web"],"event":{"create":true}}"#), "create");
        assert_eq!(check(r#"{"image":["nginx"],"event":["start"]}"#), "start");
        assert_eq!(check(r#"{"label":["app=x"],"event":["start"]}"#), "start");
        assert_eq!(check(r#"{"volume":["x"]}"#), "");
    }

    #[test]
    fn volume_event_uses_name_as_id() {
        let event = |name: &str, docker_action| {
            let subject = DockerEventSubject::Volume { name: name.to_owned() };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let event = DockerEventBody { subject, deed: docker_action };
            messages(&DockerEvent { index: 5, at: Timestamp(7_500), endpoint, told: event })
                .remove(0)
        };
        let removed = event("data", DockerAction::Removed);
        let rendered = show(&removed);
        let actor = json!({"ID": "data", "Attributes": {"driver": "local"}});
        assert_eq!((&rendered["Action"], &rendered["Actor"]), (&json!("destroy"), &actor));
        assert_eq!((&rendered["Type"], rendered.get("status")), (&json!("volume"), None));
        for (filter, selected) in [(r#"{"volume":["data"]}"#, true), (r#"{"volume":["x"]}"#, false)]
        {
            assert_eq!(passes(&removed, &Filters::parse(filter, FILTERS).unwrap()), selected);
        }
        let pruned = show(&event("", DockerAction::Pruned { reclaimed: berth_model::Bytes(7) }));
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "7"}}));
    }

    #[test]
    fn network_event_includes_driver_and_container() {
        let event = |name: &str, container, docker_action| {
            let (id, outer) = (NetworkId::from_bytes([3; 32]), name == "lan");
            let subject =
                DockerEventSubject::Network { id, name: name.to_owned(), container, outer };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let event = DockerEventBody { subject, deed: docker_action };
            let all =
                messages(&DockerEvent { index: 5, at: Timestamp(7_500), endpoint, told: event });
            assert_eq!(all.len(), 1);
            show(&all[0])
        };
        let container = ContainerId::from_bytes([7; 32]);
        let connected = event("web", Some(container), DockerAction::Connected);
        let attributes =
            json!({"name": "web", "type": "bridge", "container": container.to_string()});
        assert_eq!(connected["Actor"]["Attributes"], attributes);
        assert_eq!(
            (&connected["Type"], &connected["Action"]),
            (&json!("network"), &json!("connect"))
        );
        let removed = event("web", None, DockerAction::Removed);
        assert_eq!(removed["Action"], "destroy");
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "web", "type": "bridge"}));
        let removed = event("lan", None, DockerAction::Removed);
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "lan", "type": "external"}));
        let pruned = event("", None, DockerAction::Pruned { reclaimed: berth_model::Bytes(0) });
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "0"}}));
    }

    #[test]
    fn start_event_implies_no_network_event_for_container_with_nics() {
        let mut started = event(DockerAction::Started);
        if let DockerEventSubject::Container { network, .. } = &mut started.told.subject {
            *network = NetworkMode::Attached(Box::default());
        }
        let actions = messages(&started).into_iter().map(|message| message.action);
        assert_eq!(actions.collect::<Vec<_>>(), ["start"]);
    }

    #[test]
    fn prune_event_has_no_container_id() {
        let pruned = DockerAction::Pruned { reclaimed: berth_model::Bytes(7) };
        let rendered = show(&messages(&event(pruned))[0]);
        let actor = json!({"ID": "", "Attributes": {"reclaimed": "7"}});
        assert_eq!((&rendered["Type"], &rendered["Actor"]), (&json!("container"), &actor));
    }

    #[test]
    fn docker_event_has_legacy_and_current_json_fields() {
        let died =
            messages(&event(DockerAction::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 }))
                .remove(1);
        let rendered = show(&died);
        assert_eq!((&rendered["status"], &rendered["from"]), (&json!("die"), &json!("nginx:1")));
        let attributes = &rendered["Actor"]["Attributes"];
        assert_eq!(
            (&attributes["exitCode"], &attributes["execDuration"]),
            (&json!("3"), &json!("2"))
        );
        assert_eq!(
            (&rendered["time"], &rendered["timeNano"]),
            (&json!(7), &json!(7_500_000_000_u64))
        );
    }
}
