//! Renders events for `docker events`.

use super::filter::Filters;
use super::network::{self, nic};
use super::volume;
use berth_model::container::NetworkMode;
use berth_model::{Deed, Happening, Named};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Names that `GET /events` can filter by. Some select kinds that there are none of.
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
    /// Nanoseconds since 1970.
    pub time_ns: u64,
}

/// The messages of one happening, in order: a start is one of the network, too.
pub fn messages(happening: &Happening) -> Vec<Message> {
    let deed = &happening.told.deed;
    let time_ns = happening.at.0.saturating_mul(1_000_000);
    let (action, more) = told(deed);
    let (kind, id, mut attributes) = match &happening.told.subject {
        // It is about no single one.
        Named::Container { .. } if matches!(deed, Deed::Pruned { .. }) => {
            ("container", String::new(), BTreeMap::new())
        }
        Named::Container { id, name, image, labels, .. } => {
            let mut attributes = labels.clone();
            attributes.insert("name".to_owned(), name.clone());
            attributes.insert("image".to_owned(), image.clone());
            ("container", id.to_string(), attributes)
        }
        Named::Image { id, name, labels } => {
            let mut attributes = labels.clone();
            // A prune is about no single one.
            if !name.is_empty() {
                attributes.insert("name".to_owned(), name.clone());
            }
            ("image", id.clone(), attributes)
        }
        // As above.
        Named::Volume { name } if name.is_empty() => ("volume", String::new(), BTreeMap::new()),
        Named::Volume { name } => {
            let driver = ("driver".to_owned(), volume::DRIVER.to_owned());
            ("volume", name.clone(), [driver].into())
        }
        // As above.
        Named::Network { name, .. } if name.is_empty() => {
            ("network", String::new(), BTreeMap::new())
        }
        Named::Network { id, name, container, outer } => {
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
    let connection = if *deed == Deed::Started {
        "connect"
    } else if matches!(deed, Deed::Died { .. }) {
        "disconnect"
    } else {
        return vec![own];
    };
    let Named::Container { id, network: mode, .. } = &happening.told.subject else {
        return vec![own];
    };
    let driver = match mode {
        NetworkMode::None => "null",
        NetworkMode::Egress => network::DRIVER,
        // The fleet tells of each of its networks.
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

type More = Vec<(&'static str, String)>;

/// The action, and what it brings of its own.
fn told(deed: &Deed) -> (String, More) {
    let word = |word: &str, more: More| (word.to_owned(), more);
    match deed {
        Deed::Created => word("create", vec![]),
        Deed::Started => word("start", vec![]),
        Deed::Died { code, lasted_ms, .. } => word(
            "die",
            vec![("exitCode", code.to_string()), ("execDuration", (lasted_ms / 1000).to_string())],
        ),
        Deed::OutOfMemory => word("oom", vec![]),
        Deed::Removed => word("destroy", vec![]),
        Deed::Renamed { before } => word("rename", vec![("oldName", format!("/{before}"))]),
        Deed::Paused => word("pause", vec![]),
        Deed::Unpaused => word("unpause", vec![]),
        Deed::Updated => word("update", vec![]),
        Deed::Checked(health) => word(&format!("health_status: {}", health.name()), vec![]),
        Deed::Signalled { signal } => word("kill", vec![("signal", signal.to_string())]),
        Deed::Stopped => word("stop", vec![]),
        Deed::Restarted => word("restart", vec![]),
        Deed::Attached => word("attach", vec![]),
        Deed::Detached => word("detach", vec![]),
        Deed::Resized { rows, columns } => {
            word("resize", vec![("height", rows.to_string()), ("width", columns.to_string())])
        }
        Deed::ProcessesListed => word("top", vec![]),
        Deed::Exported => word("export", vec![]),
        Deed::PathRead { path } => word("archive-path", vec![("path", path.clone())]),
        Deed::PathWritten { path } => word("extract-to-dir", vec![("path", path.clone())]),
        Deed::ExecCreated { exec, command } => {
            word(&format!("exec_create: {command}"), vec![("execID", exec.to_string())])
        }
        Deed::ExecStarted { exec, command } => {
            word(&format!("exec_start: {command}"), vec![("execID", exec.to_string())])
        }
        Deed::ExecDetached { exec } => word("exec_detach", vec![("execID", exec.to_string())]),
        Deed::ExecEnded { exec, code } => {
            word("exec_die", vec![("execID", exec.to_string()), ("exitCode", code.to_string())])
        }
        Deed::Committed { comment } => word("commit", vec![("comment", comment.clone())]),
        Deed::Deleted => word("delete", vec![]),
        Deed::Imported => word("import", vec![]),
        Deed::Loaded => word("load", vec![]),
        Deed::Pulled => word("pull", vec![]),
        Deed::Pushed => word("push", vec![]),
        Deed::Saved => word("save", vec![]),
        Deed::Tagged => word("tag", vec![]),
        Deed::Untagged => word("untag", vec![]),
        Deed::Connected => word("connect", vec![]),
        Deed::Disconnected => word("disconnect", vec![]),
        Deed::Pruned { reclaimed } => word("prune", vec![("reclaimed", reclaimed.0.to_string())]),
    }
}

/// Whether the client wants to hear of it, as the engine decides.
pub fn passes(message: &Message, filters: &Filters) -> bool {
    let attribute = |name: &str| message.attributes.get(name).map_or("", String::as_str);
    // Its own kind is meant: a container's name selects no event of a network.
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

/// `exec_start` means every command that was.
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

/// Whether it lies in the time that was asked for; bounds in nanoseconds since 1970.
pub fn is_between(message: &Message, since: Option<u64>, until: Option<u64>) -> bool {
    since.is_none_or(|since| message.time_ns >= since)
        && until.is_none_or(|until| message.time_ns <= until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{ContainerId, EndpointId, Epoch, ExecId, Health, NetworkId, Timestamp, Told};

    fn happening(deed: Deed) -> Happening {
        let subject = Named::Container {
            id: ContainerId::from_bytes([7; 32]),
            name: "web".to_owned(),
            image: "nginx:1".to_owned(),
            network: NetworkMode::Egress,
            labels: [("app".to_owned(), "x".to_owned())].into(),
        };
        let endpoint = EndpointId::from_bytes([1; 16]);
        Happening { index: 5, at: Timestamp(7_500), endpoint, told: Told { subject, deed } }
    }

    fn check(filters: &str) -> String {
        let exec = ExecId::from_bytes([7; 32]);
        let deeds = [
            Deed::Created,
            Deed::Started,
            Deed::ExecStarted { exec, command: "sh -c x".to_owned() },
            Deed::Checked(Health::Healthy),
            Deed::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 },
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
            let subject = Named::Volume { name: name.to_owned() };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let told = Told { subject, deed };
            messages(&Happening { index: 5, at: Timestamp(7_500), endpoint, told }).remove(0)
        };
        let removed = told("data", Deed::Removed);
        let shown = show(&removed);
        let actor = json!({"ID": "data", "Attributes": {"driver": "local"}});
        assert_eq!((&shown["Action"], &shown["Actor"]), (&json!("destroy"), &actor));
        assert_eq!((&shown["Type"], shown.get("status")), (&json!("volume"), None));
        for (filter, heard) in [(r#"{"volume":["data"]}"#, true), (r#"{"volume":["x"]}"#, false)] {
            assert_eq!(passes(&removed, &Filters::parse(filter, FILTERS).unwrap()), heard);
        }
        let pruned = show(&told("", Deed::Pruned { reclaimed: berth_model::Bytes(7) }));
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "7"}}));
    }

    #[test]
    fn a_network_is_told_with_who_was_connected() {
        let told = |name: &str, container, deed| {
            let (id, outer) = (NetworkId::from_bytes([3; 32]), name == "lan");
            let subject = Named::Network { id, name: name.to_owned(), container, outer };
            let endpoint = EndpointId::from_bytes([1; 16]);
            let told = Told { subject, deed };
            let all = messages(&Happening { index: 5, at: Timestamp(7_500), endpoint, told });
            assert_eq!(all.len(), 1);
            show(&all[0])
        };
        let container = ContainerId::from_bytes([7; 32]);
        let connected = told("web", Some(container), Deed::Connected);
        let attributes =
            json!({"name": "web", "type": "bridge", "container": container.to_string()});
        assert_eq!(connected["Actor"]["Attributes"], attributes);
        assert_eq!(
            (&connected["Type"], &connected["Action"]),
            (&json!("network"), &json!("connect"))
        );
        let removed = told("web", None, Deed::Removed);
        assert_eq!(removed["Action"], "destroy");
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "web", "type": "bridge"}));
        let removed = told("lan", None, Deed::Removed);
        assert_eq!(removed["Actor"]["Attributes"], json!({"name": "lan", "type": "external"}));
        let pruned = told("", None, Deed::Pruned { reclaimed: berth_model::Bytes(0) });
        assert_eq!(pruned["Actor"], json!({"ID": "", "Attributes": {"reclaimed": "0"}}));
    }

    #[test]
    fn one_on_networks_has_no_other_events_of_them_than_the_fleet_tells() {
        let mut started = happening(Deed::Started);
        if let Named::Container { network, .. } = &mut started.told.subject {
            *network = NetworkMode::Attached(Box::default());
        }
        let actions = messages(&started).into_iter().map(|message| message.action);
        assert_eq!(actions.collect::<Vec<_>>(), ["start"]);
    }

    #[test]
    fn a_prune_is_about_no_single_container() {
        let pruned = Deed::Pruned { reclaimed: berth_model::Bytes(7) };
        let shown = show(&messages(&happening(pruned))[0]);
        let actor = json!({"ID": "", "Attributes": {"reclaimed": "7"}});
        assert_eq!((&shown["Type"], &shown["Actor"]), (&json!("container"), &actor));
    }

    #[test]
    fn a_message_has_what_old_and_new_clients_read() {
        let died = messages(&happening(Deed::Died { epoch: Epoch(1), code: 3, lasted_ms: 2_900 }))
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
