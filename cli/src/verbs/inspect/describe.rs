//! `berth describe`: one object in full, with its recent events.

use crate::grammar::nouns;
use crate::verbs::cluster::incident;
use crate::verbs::cluster::settings::Settings;
use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Kind};
use crate::verbs::output::{self, Format};
use crate::verbs::{events, several};
use anyhow::{Result, ensure};
use berth_cli_base::units;
use berth_client::view::{ContainerVmOptions, MountKind, MountRequest, NicView};
use berth_client::{Client, ListQuery};
use berth_model::notation::escape_line;
use serde_json::{Value, json};
use std::fmt::Write as _;

const EVENTS_MAX: u32 = 15;
/// Maximum number of items shown for a list field, and for the container VMs of a host.
const ITEMS_MAX: usize = 20;
/// Fields that are printed first. The remaining fields follow in alphabetical order.
const LEADING_FIELDS: [&str; 7] =
    ["name", "id", "endpoint", "state", "condition", "cluster", "host"];

/// Show objects in detail, with their recent events.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth describe host h1\n  \
    berth describe container web db")]
pub struct Arguments {
    /// Kind of object.
    #[arg(value_enum)]
    kind: Kind,
    /// Names, IDs or ID prefixes of the objects. The cell has none.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Endpoint that owns a network, a volume store or a schedule [default: your own, the only one, or `default`].
    #[arg(long)]
    endpoint: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(Arguments { kind, names, endpoint, connection }: Arguments) -> Result<()> {
    let kind =
        if kind == Kind::Tasks { Kind::ContainerVms } else { kind.within(endpoint.as_ref()) };
    let noun = nouns::of(kind).name;
    ensure!(
        endpoint.is_none() || kind.is_addressed_by_endpoint(),
        "--endpoint does not apply; write ENDPOINT/NAME"
    );
    ensure!(
        kind == Kind::Cell || !names.is_empty(),
        "name a {noun}; `berth {noun} list` lists them"
    );
    let (client, format) = (connection.client()?, connection.output);
    if names.is_empty() {
        return describe(&client, kind, None, None, format).await;
    }
    let mut is_first = true;
    let one = async |name: &str| {
        if !std::mem::take(&mut is_first) {
            output::text(if format == Format::Yaml { "---\n" } else { "\n" })?;
        }
        describe(&client, kind, Some(name), endpoint.clone(), format).await
    };
    several::each(&names, one).await
}

async fn describe(
    client: &Client,
    kind: Kind,
    name: Option<&str>,
    endpoint: Option<String>,
    format: Format,
) -> Result<()> {
    let mut object = get::object(client, kind, name, endpoint).await?;
    let name = name.unwrap_or_default();
    if kind == Kind::Incidents {
        return incident::show(&serde_json::from_value(object)?, format);
    }
    if object.is_array() {
        object = json!({"name": name, "items": object});
    }
    // Choose the id whose events are shown. A migration has no events of its own, so use the id of
    // the migrated container VM.
    let id = object["id"].as_str().or(object["container"].as_str());
    let has_events = kind == Kind::Volumes || !nouns::of(kind).events.is_empty();
    let recent = match id.filter(|_| has_events) {
        Some(id) => client.newest_events(Some(id), EVENTS_MAX).await?.items,
        None => Vec::new(),
    };
    let reasons = match (kind, id) {
        (Kind::ContainerVms, Some(id)) => client.explain_placement(id).await?.reasons,
        _ => Vec::new(),
    };
    let protection = match (kind, id) {
        (Kind::ContainerVms, Some(id)) => Some(client.container_vm_protection(id).await),
        (Kind::Services, Some(id)) => Some(client.service_protection(id).await),
        _ => None,
    };
    let settings = match kind == Kind::Clusters {
        true => Some(Settings::fetch(client, name).await),
        false => None,
    };
    if format != Format::Table {
        let protection = protection.and_then(Result::ok);
        let mut all = json!({"object": object, "placement": reasons, "protection": protection, "events": recent});
        if let Some(Ok(settings)) = settings {
            all["availability"] = serde_json::to_value(settings.availability)?;
        }
        return output::structured(format, &all);
    }
    if let Some(fields) = object.as_object_mut().filter(|_| matches!(settings, Some(Ok(_)))) {
        fields.retain(|name, _| {
            !["policy", "cell_balancing", "failover_clusters"].contains(&name.as_str())
        });
    }
    if kind == Kind::ContainerVms {
        summarize_settings(&mut object)?;
    }
    // The environment can contain secrets.
    if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
        spec.remove("environment");
    }
    let mut text = String::new();
    fields(&mut text, &without_revisions(object), 0);
    if !reasons.is_empty() {
        text += &section("Placement", reasons);
    }
    if let Some(view) = protection {
        let unknown = |error| vec![format!("unknown: {error}")];
        text +=
            &section("Protection", view.map_or_else(unknown, |it| super::risks::protection(&it)));
    }
    if let Some(settings) = settings {
        let lines =
            |it: Settings| it.rows().iter().map(|row| format!("{:26}{}", row[0], row[1])).collect();
        text += &section(
            "Settings",
            settings.map_or_else(|error| vec![format!("unknown: {error}")], lines),
        );
    }
    if kind == Kind::Hosts {
        text += &section("Container VMs", container_vms(client, name).await?);
    }
    if has_events {
        text += &section("Events", recent.iter().map(events::line).collect());
    }
    output::text(&text)
}

async fn container_vms(client: &Client, host: &str) -> Result<Vec<String>> {
    let query = ListQuery {
        host: Some(host.to_owned()),
        limit: Some(ITEMS_MAX as u32),
        ..ListQuery::default()
    };
    let page = client.container_vms(&query).await?;
    let lines = page
        .items
        .iter()
        .map(|vm| format!("{:10}{}/{}", vm.state.phase(), vm.meta.endpoint, vm.name));
    Ok(lines.chain(page.next.as_ref().map(|_| "and more".to_owned())).collect())
}

/// Replaces a container VM's full settings with one line each for its mounts, networks, restart
/// policy and health check. This also omits the environment, which can contain secrets.
fn summarize_settings(vm: &mut Value) -> Result<()> {
    let Some(vm) = vm.as_object_mut() else { return Ok(()) };
    vm.remove("published_ports");
    if let Some(nics) = vm.remove("nics") {
        let nics: Vec<NicView> = serde_json::from_value(nics)?;
        vm.insert("networks".to_owned(), nics.into_iter().map(|nic| nic.network).collect());
    }
    let Some(spec) = vm.remove("spec") else { return Ok(()) };
    let spec: ContainerVmOptions = serde_json::from_value(spec)?;
    let restart = spec.restart.map(|restart| {
        let retries = restart.max_retries.map(|count| format!(":{count}")).unwrap_or_default();
        format!("{}{retries}", units::word(&restart.policy))
    });
    let check = spec.health_check.map(|check| match check.disabled {
        true => "disabled".to_owned(),
        false => check.command.join(" "),
    });
    vm.insert("mounts".to_owned(), spec.mounts.iter().map(format_mount).collect());
    vm.insert("restart_policy".to_owned(), json!(restart));
    vm.insert("health_check".to_owned(), json!(check));
    Ok(())
}

/// Formats a mount as `berth run --volume` takes it.
fn format_mount(mount: &MountRequest) -> String {
    let source = mount.source.as_ref().map(|source| format!("{source}:")).unwrap_or_default();
    let mode = if mount.read_only { ":ro" } else { "" };
    let kind = if mount.kind == Some(MountKind::Tmpfs) { " (tmpfs)" } else { "" };
    format!("{source}{}{mode}{kind}", mount.path)
}

fn section(title: &str, lines: Vec<String>) -> String {
    let lines = if lines.is_empty() { vec!["none".to_owned()] } else { lines };
    lines.iter().fold(format!("\n{title}:\n"), |text, line| text + "  " + &escape_line(line) + "\n")
}

/// Removes the revision fields and the cell id, which are useful only to programs.
fn without_revisions(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|name, _| !["cell", "created", "modified"].contains(&name.as_str()));
    }
    object
}

/// Writes each non-empty field of `object`, indenting nested fields.
fn fields(text: &mut String, object: &Value, indent: usize) {
    let mut fields: Vec<_> = object.as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(name, _)| {
        LEADING_FIELDS.iter().position(|it| it == name).unwrap_or(LEADING_FIELDS.len())
    });
    for (name, value) in fields {
        let (title, formatted) = field(name, value);
        let title = format!("{:indent$}{}:", "", escape_line(&title));
        match (value, formatted) {
            (_, Some(formatted)) if formatted.is_empty() => {}
            (_, Some(formatted)) => _ = writeln!(text, "{title:25} {}", escape_line(&formatted)),
            (Value::Array(items), None) => {
                for item in items.iter().take(ITEMS_MAX) {
                    _ = writeln!(text, "{title}");
                    self::fields(text, item, indent + 2);
                }
            }
            (Value::Object(labels), None) if name.ends_with("labels") => {
                _ = writeln!(text, "{title}");
                for (name, value) in labels {
                    let label = format!("{name}={}", value.as_str().unwrap_or_default());
                    _ = writeln!(text, "{:indent$}  {}", "", escape_line(&label));
                }
            }
            (_, None) => {
                _ = writeln!(text, "{title}");
                self::fields(text, value, indent + 2);
            }
        }
    }
}

/// Returns a field's title, and its formatted value if that fits on one line. The suffix of the
/// field name, such as `_bytes`, selects the unit.
fn field(name: &str, value: &Value) -> (String, Option<String>) {
    let units = [
        ("_at_ms", "", units::time as fn(u64) -> String),
        ("since_ms", "since", units::time),
        ("_ms", "", units::seconds),
        ("_bytes", "", units::bytes),
        ("_millis", "", units::cpus),
    ];
    let with_unit = units.iter().find_map(|(suffix, word, show)| {
        Some((format!("{}{word}", name.strip_suffix(suffix)?), Some(show(value.as_u64()?))))
    });
    let scalar = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let (title, formatted) = with_unit.unwrap_or_else(|| {
        let formatted = match value {
            Value::Null => Some(String::new()),
            Value::Object(fields) => fields.is_empty().then(String::new),
            Value::Array(items) if items.iter().any(Value::is_object) => None,
            Value::Array(items) => {
                let mut first: Vec<String> = items.iter().take(ITEMS_MAX).map(scalar).collect();
                first.extend(
                    (items.len() > ITEMS_MAX)
                        .then(|| format!("and {} more", items.len() - ITEMS_MAX)),
                );
                Some(first.join(if matches!(name, "command" | "entrypoint") { " " } else { ", " }))
            }
            Value::Bool(_) | Value::Number(_) | Value::String(_) => Some(scalar(value)),
        };
        (name.to_owned(), formatted)
    });
    (title.replace('_', " "), formatted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_formatted_and_labels_cannot_inject_lines() {
        let object = json!({"demand": {"cpu_millis": 1500, "memory_bytes": 1 << 30}, "name": "web", "ports": [], "modified": "00", "created_at_ms": 0, "labels": {"my_label": "a\nstate: \u{1b}[2J"}});
        let mut text = String::new();
        fields(&mut text, &without_revisions(object), 0);
        expect_test::expect![[r#"
            name:                     web
            created:                  1970-01-01T00:00:00.000Z
            demand:
              cpu:                    1.500
              memory:                 1 GiB
            labels:
              my_label=a\nstate: \u001b[2J
        "#]]
        .assert_eq(&text);
    }
}
