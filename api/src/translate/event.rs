//! Renders events for `docker events`.

use super::filter::Filters;
use super::network::{self, nic};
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

/// Returns the messages for one Docker event, in order. A container's start or exit can also
/// produce a network message.
pub fn messages(happening: &DockerEvent) -> Vec<Message> {
    let deed = &happening.told.deed;
    let time_ns = happening.at.0.saturating_mul(1_000_000);
    let (action, more) = action_of(deed);
    let (kind, id, mut attributes) = match &happening.told.subject {
        // A prune event refers to no specific container.
        DockerEventSubject::Container { .. } if matches!(deed, DockerAction::Pruned { .. }) => {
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
    };
    attributes.extend(more.into_iter().map(|(name, value)| (name.to_owned(), value)));
    let own = Message { kind, action, id, attributes, time_ns };
    let connection = if *deed == DockerAction::Started {
        "connect"
    } else if matches!(deed, DockerAction::Died { .. }) {
        "disconnect"
    } else {
        return vec![own];
    };
    let DockerEventSubject::Container { id, network: mode, .. } = &happening.told.subject else {
        return vec![own];
    };
    let driver = match mode {
        NetworkMode::None => "null",
        NetworkMode::Egress => network::DRIVER,
        // The fleet emits separate events for each attached network.
        NetworkMode::Attached(_) => return vec![own],
    };
    let name = nic::network_mode(mode);
    let mut attributes = network_attributes(name, driver);
    attributes.insert("container".to_owned(), id.to_string());
    let other = Message {
        kind: "network",
        action: connection.to_owned(),
        id: network::predefined_id(happening.endpoint, name).to_string(),
        attributes,
        time_ns,
    };
    vec![other, own]
}

fn network_attributes(name: &str, driver: &str) -> BTreeMap<String, String> {
    [("name".to_owned(), name.to_owned()), ("type".to_owned(), driver.to_owned())].into()
}

type EventAttributes = Vec<(&'static str, String)>;

/// Returns Docker's action name and the action's own attributes.
fn action_of(deed: &DockerAction) -> (String, EventAttributes) {
    let word = |word: &str, more: EventAttributes| (word.to_owned(), more);
    match deed {
        DockerAction::Created => word("create", vec![]),
        DockerAction::Started => word("start", vec![]),
        DockerAction::Died { code, lasted_ms, .. } => word(
            "die",
            vec![("exitCode", code.to_string()), ("execDuration", (lasted_ms / 1000).to_string())],
        ),
        DockerAction::OutOfMemory => word("oom", vec![]),
        DockerAction::WritesMayBeLost => word("writes-may-be-lost", vec![]),
        DockerAction::Removed => word("destroy", vec![]),
        DockerAction::Renamed { before } => word("rename", vec![("oldName", format!("/{before}"))]),
        DockerAction::Paused => word("pause", vec![]),
        DockerAction::Unpaused => word("unpause", vec![]),
        DockerAction::Updated => word("update", vec![]),
        DockerAction::Checked(health) => word(&format!("health_status: {}", health.name()), vec![]),
        DockerAction::Signalled { signal } => word("kill", vec![("signal", signal.to_string())]),
        DockerAction::Stopped => word("stop", vec![]),
        DockerAction::Restarted => word("restart", vec![]),
        DockerAction::Attached => word("attach", vec![]),
        DockerAction::Detached => word("detach", vec![]),
        DockerAction::Resized { rows, columns } => {
            word("resize", vec![("height", rows.to_string()), ("width", columns.to_string())])
        }
        DockerAction::ProcessesListed => word("top", vec![]),
        DockerAction::Exported => word("export", vec![]),
        DockerAction::PathRead { path } => word("archive-path", vec![("path", path.clone())]),
        DockerAction::PathWritten { path } => word("extract-to-dir", vec![("path", path.clone())]),
        DockerAction::ExecCreated { exec, command } => {
            word(&format!("exec_create: {command}"), vec![("execID", exec.to_string())])
        }
        DockerAction::ExecStarted { exec, command } => {
            word(&format!("exec_start: {command}"), vec![("execID", exec.to_string())])
        }
        DockerAction::ExecDetached { exec } => {
            word("exec_detach", vec![("execID", exec.to_string())])
        }
        DockerAction::ExecEnded { exec, code } => {
            word("exec_die", vec![("execID", exec.to_string()), ("exitCode", code.to_string())])
        }
        DockerAction::Committed { comment } => word("commit", vec![("comment", comment.clone())]),
        DockerAction::Deleted => word("delete", vec![]),
        DockerAction::Imported => word("import", vec![]),
        DockerAction::Loaded => word("load", vec![]),
        DockerAction::Pulled => word("pull", vec![]),
        DockerAction::Pushed => word("push", vec![]),
        DockerAction::Saved => word("save", vec![]),
        DockerAction::Tagged => word("tag", vec![]),
        DockerAction::Untagged => word("untag", vec![]),
        DockerAction::Connected => word("connect", vec![]),
        DockerAction::Disconnected => word("disconnect", vec![]),
        DockerAction::Pruned { reclaimed } => {
            word("prune", vec![("reclaimed", reclaimed.0.to_string())])
        }
    }
}

/// Whether a message passes the client's filters, following Docker Engine's rules.
pub fn passes(message: &Message, filters: &Filters) -> bool {
    let attribute = |name: &str| message.attributes.get(name).map_or("", String::as_str);
    // An object filter matches only events of its own type: a container name selects no network
    // event.
    let fits = |kind: &str| {
        filters.pass(kind, |wanted| {
            message.kind == kind
                && !wanted.is_empty()
                && (message.id.starts_with(wanted) || attribute("name").starts_with(wanted))
        })
    };
    let image = if message.kind == "image" { "name" } else { "image" };
    let bare = |name: &str| match name.rsplit_once(':') {
        Some((bare, tag)) if !tag.contains('/') => bare.to_owned(),
        Some(_) | None => name.to_owned(),
    };
    filters.pass("type", |wanted| wanted == message.kind)
        && filters.pass("scope", |wanted| wanted == "local")
        && filters.pass("event", |wanted| event_fits(wanted, &message.action))
        && ["container", "network", "volume", "plugin", "node", "service", "secret", "config"]
            .into_iter()
            .all(fits)
        && filters.pass("daemon", |_| message.kind == "daemon")
        && filters.pass("image", |wanted| {
            let name = attribute(image);
            let named = [message.id.as_str(), name];
            matches!(message.kind, "container" | "image")
                && named.into_iter().any(|name| wanted == name || wanted == bare(name))
        })
        && filters.pass_labels(&message.attributes)
}

/// Matches an `event` filter. `exec_start`, `exec_create` and `health_status` match regardless of
/// the command or status that follows.
fn event_fits(wanted: &str, action: &str) -> bool {
    match wanted {
        "health_status" | "exec_create" | "exec_start" => action.starts_with(wanted),
        _ => wanted == action,
    }
}

pub fn show(message: &Message) -> Value {
    let mut shown = json!({
        "Type": message.kind,
        "Action": message.action,
        "Actor": {"ID": message.id, "Attributes": message.attributes},
        "scope": "local",
        "time": message.time_ns / 1_000_000_000,
        "timeNano": message.time_ns,
    });
    // Clients from before API 1.22 read these.
    if matches!(message.kind, "container" | "image") {
        shown["status"] = json!(message.action);
        shown["id"] = json!(message.id);
    }
    if let ("container", Some(image)) = (message.kind, message.attributes.get("image")) {
        shown["from"] = json!(image);
    }
    shown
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

    fn happening(deed: DockerAction) -> DockerEvent {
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
            told: DockerEventBody { subject, deed },
        }
    }

    fn check(filters: &str) -> String {
        let exec = ExecId::from_bytes([7; 32]);
        let deeds = [
            DockerAction::Created,
            DockerAction::Started,
            DockerAction::ExecStarted { exec, command: "sh -c x".to_owned() },
            DockerAction::Checked(Health::Healthy),
            DockerAction::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 },
        ];
        let filters = Filters::parse(filters, FILTERS).unwrap();
        let all = deeds.into_iter().flat_map(|deed| messages(&happening(deed)));
        let heard = all.filter(|message| passes(message, &filters));
        heard.map(|message| message.action).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_life_is_told_with_its_network() {
        let all = "create, connect, start, exec_start: sh -c x, health_status: healthy, disconnect, \
                   die";
        assert_eq!(check(""), all);
    }

    #[test]
    fn filters_select_as_the_engine_does() {
        assert_eq!(check(r#"{"type":["network"]}"#), "connect, disconnect");
        assert_eq!(check(r#"{"event":["exec_start","die"]}"#), "exec_start: sh -c x, die");
        assert_eq!(check(r#"{"container":["web"],"event":{"create":true}}"#), "create");
        assert_eq!(check(r#"{"image":["nginx"],"event":["start"]}"#), "start");
        assert_eq!(check(r#"{"label":["app=x"],"event":["start"]}"#), "start");
        assert_eq!(check(r#"{"volume":["x"]}"#), "");
    }

    #[test]
    fn a_volume_is_told_by_its_name() {
        let told = |name: &str, deed| {
            let subject = DockerEventSubject::Volume { name: name.to_owned() };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let told = DockerEventBody { subject, deed };
            messages(&DockerEvent { index: 5, at: Timestamp(7_500), endpoint, told }).remove(0)
        };
        let removed = told("data", DockerAction::Removed);
        let shown = show(&removed);
        let actor = json!({"ID": "data", "Attributes": {"driver": "local"}});
        assert_eq!((&shown["Action"], &shown["Actor"]), (&json!("destroy"), &actor));
        assert_eq!((&shown["Type"], shown.get("status")), (&json!("volume"), None));
        for (filter, heard) in [(r#"{"volume":["data"]}"#, true), (r#"{"volume":["x"]}"#, false)] {
            assert_eq!(passes(&removed, &Filters::parse(filter, FILTERS).unwrap()), heard);
        }
        let pruned = show(&told("", DockerAction::Pruned { reclaimed: berth_model::Bytes(7) }));
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "7"}}));
    }

    #[test]
    fn a_network_is_told_with_who_was_connected() {
        let told = |name: &str, container, deed| {
            let (id, outer) = (NetworkId::from_bytes([3; 32]), name == "lan");
            let subject =
                DockerEventSubject::Network { id, name: name.to_owned(), container, outer };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let told = DockerEventBody { subject, deed };
            let all = messages(&DockerEvent { index: 5, at: Timestamp(7_500), endpoint, told });
            assert_eq!(all.len(), 1);
            show(&all[0])
        };
        let container = ContainerId::from_bytes([7; 32]);
        let connected = told("web", Some(container), DockerAction::Connected);
        let attributes =
            json!({"name": "web", "type": "bridge", "container": container.to_string()});
        assert_eq!(connected["Actor"]["Attributes"], attributes);
        assert_eq!(
            (&connected["Type"], &connected["Action"]),
            (&json!("network"), &json!("connect"))
        );
        let removed = told("web", None, DockerAction::Removed);
        assert_eq!(removed["Action"], "destroy");
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "web", "type": "bridge"}));
        let removed = told("lan", None, DockerAction::Removed);
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "lan", "type": "external"}));
        let pruned = told("", None, DockerAction::Pruned { reclaimed: berth_model::Bytes(0) });
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "0"}}));
    }

    #[test]
    fn one_on_networks_has_no_other_events_of_them_than_the_fleet_tells() {
        let mut started = happening(DockerAction::Started);
        if let DockerEventSubject::Container { network, .. } = &mut started.told.subject {
            *network = NetworkMode::Attached(Box::default());
        }
        let actions = messages(&started).into_iter().map(|message| message.action);
        assert_eq!(actions.collect::<Vec<_>>(), ["start"]);
    }

    #[test]
    fn a_prune_is_about_no_single_container() {
        let pruned = DockerAction::Pruned { reclaimed: berth_model::Bytes(7) };
        let shown = show(&messages(&happening(pruned))[0]);
        let actor = json!({"ID": "", "Attributes": {"reclaimed": "7"}});
        assert_eq!((&shown["Type"], &shown["Actor"]), (&json!("container"), &actor));
    }

    #[test]
    fn a_message_has_what_old_and_new_clients_read() {
        let died =
            messages(&happening(DockerAction::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 }))
                .remove(1);
        let shown = show(&died);
        assert_eq!((&shown["status"], &shown["from"]), (&json!("die"), &json!("nginx:1")));
        let attributes = &shown["Actor"]["Attributes"];
        assert_eq!(
            (&attributes["exitCode"], &attributes["execDuration"]),
            (&json!("3"), &json!("2"))
        );
        assert_eq!((&shown["time"], &shown["timeNano"]), (&json!(7), &json!(7_500_000_000_u64)));
    }
}
