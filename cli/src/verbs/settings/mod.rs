//! `berth apply` and `berth export`: a cell's settings as files.

mod input;
mod syntax;
#[cfg(test)]
mod tests;

use super::connection::Connection;
use super::output::{self, Format};
use anyhow::{Result, anyhow};
use berth_client::WriteOptions;
use berth_client::view::ApplyView;
use input::Input;
use serde_json::Value;

use std::path::PathBuf;

/// Errors have the status 1, and wrong usage 2.
const DRIFT_STATUS: i32 = 3;

/// Each kind of object in a file, with the name of its list in the API.
const KINDS: [(&str, &str); 9] = [
    ("cluster", "clusters"),
    ("host", "hosts"),
    ("endpoint", "endpoints"),
    ("volume-store", "volume_stores"),
    ("volume-schedule", "volume_schedules"),
    ("container-network", "container_networks"),
    ("rule", "rules"),
    ("service", "services"),
    ("sign-in", "sign_ins"),
];

/// Create or replace settings from YAML or JSON files.
///
/// The files describe clusters with their policies, endpoints, volume stores, volume schedules,
/// container networks, rules, services, the labels of hosts, and sign-in. The whole input is checked before anything changes.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth apply -f cell.yaml --dry-run\n  \
    berth apply -f settings --set web-team --prune")]
pub struct ApplyArguments {
    /// File, directory, or `-` for standard input (repeatable). Subdirectories are not read.
    #[arg(long = "file", short = 'f', value_name = "FILE|DIR", required = true)]
    files: Vec<PathBuf>,
    /// Print the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// Like --dry-run, but exit with status 3 if the cell differs from the input.
    #[arg(long)]
    check: bool,
    /// Name of this set of files, such as a team's. Each set is pruned separately.
    #[arg(long, value_name = "NAME")]
    set: Option<String>,
    /// Remove the set's objects that an earlier apply created and that the input no longer lists.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Print the cell's settings as input for `berth apply`.
///
/// The output has no credentials and no secrets, but includes the environment of services. It is YAML unless `--output json` is given.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth export\n  \
    berth export --output json")]
pub struct ExportArguments {
    #[command(flatten)]
    connection: Connection,
}

pub async fn apply(arguments: ApplyArguments) -> Result<()> {
    let ApplyArguments { files, dry_run, check, set, prune, connection } = arguments;
    let input = Input::read(&files)?;
    let options = WriteOptions { dry_run: dry_run || check, ..WriteOptions::NONE };
    let (client, body) = (connection.client()?, input.body());
    let view = match client.apply_set(set.as_deref(), &body, prune, &options).await {
        Ok(view) => view,
        Err(error) => {
            let located = error.problem().and_then(|problem| input.locate(problem));
            return Err(located.map_or_else(|| error.into(), |message| anyhow!(message)));
        }
    };
    super::warnings::of_settings(&client, &body).await;
    super::warnings::of_new_endpoints(&view, &body);
    if !options.dry_run && body.get("sign_ins").is_some() {
        super::warnings::of_provider(&client).await;
    }
    match connection.output {
        Format::Table => output::text(&diff(&view)),
        Format::Json | Format::Yaml => output::structured(connection.output, &view),
    }?;
    if check && !view.changes.is_empty() {
        std::process::exit(DRIFT_STATUS);
    }
    Ok(())
}

fn diff(view: &ApplyView) -> String {
    let mut lines = Vec::new();
    for change in &view.changes {
        lines.push(format!("{} {} {}", change.action, change.kind, change.name));
        for field in &change.fields {
            lines.extend(field.before.iter().map(|value| format!("  - {}: {value}", field.field)));
            lines.extend(field.after.iter().map(|value| format!("  + {}: {value}", field.field)));
        }
    }
    let outcome = if view.dry_run { "to change" } else { "changed" };
    let waiting = view.changes.iter().filter(|it| it.action == "wait").count();
    lines.push(format!("{} {outcome}, {} unchanged", view.changes.len() - waiting, view.unchanged));
    lines.extend(
        (waiting > 0)
            .then(|| format!("{waiting} not applied in full: join the hosts, and apply again")),
    );
    lines.join("\n") + "\n"
}

pub async fn export(ExportArguments { connection }: ExportArguments) -> Result<()> {
    let settings = connection.client()?.export_settings().await?;
    output::text(&render(&settings, connection.output)?)
}

/// Formats the API's lists as one YAML document per object, or as one JSON array.
fn render(settings: &Value, format: Format) -> Result<String> {
    let mut objects = Vec::new();
    for (kind, list) in KINDS {
        for object in settings[list].as_array().into_iter().flatten() {
            let mut members: Vec<_> = object.as_object().into_iter().flatten().collect();
            members.sort_by_key(|(name, _)| (*name != "name", *name != "endpoint"));
            objects.push(Object { kind: kind.into(), members });
        }
    }
    if format == Format::Json {
        return output::serialize(format, &objects);
    }
    let documents = objects.iter().map(|object| output::serialize(Format::Yaml, object));
    Ok(documents.collect::<Result<Vec<_>>>()?.join("---\n"))
}

/// An object whose members keep their order.
struct Object<'a> {
    kind: Value,
    members: Vec<(&'a String, &'a Value)>,
}

impl serde::Serialize for Object<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let members = self.members.iter().map(|(name, value)| (name.as_str(), *value));
        serializer.collect_map([("kind", &self.kind)].into_iter().chain(members))
    }
}
