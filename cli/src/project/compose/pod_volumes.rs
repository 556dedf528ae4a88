//! Takes a project's volumes into a pod, and out of it.
//!
//! A volume that the project has on the endpoint stays there, and the pod mounts it. The pod's own
//! volumes are copied out when the project leaves.
//!
//! Guarantees: the pod's volume is removed only after all data of its volumes has been copied.

use super::command_line::CommandLine;
use super::in_pod::labelled;
use super::project::{Project, text};
use crate::project::docker;
use crate::project::pod::engine;
use anyhow::{Context, Result, ensure};
use berth_cli_base::progress;
use berth_model::pod::PROJECT_LABEL;
use berth_model::volume_data::COMPOSE_PROJECT_LABEL;
use serde_json::Value;
use std::collections::BTreeSet;

/// Label of a pod's volume that lists the project's volumes on the endpoint.
const KEPT_LABEL: &str = "berth-pod.endpoint-volumes";
/// Label of a volume that was copied out of a pod. It identifies the pod's volume.
const COPY_LABEL: &str = "berth-pod.copy-of";
/// Prints the names of the engine's volumes that have files.
const LIST: &str = r#"cd /pod; for data in volumes/*/_data; do
  if [ -d "$data" ] && [ -n "$(ls -A "$data")" ]; then basename "$(dirname "$data")"; fi
done"#;
const COPY: &str = r#"find /to -mindepth 1 -maxdepth 1 -exec rm -rf {} +
from=/pod/volumes/$0/_data
cp -a $from/. /to/; chown $(stat -c %u:%g $from) /to; chmod $(stat -c %a $from) /to; sync"#;

/// Returns the project's volumes that the pod takes from the endpoint.
pub fn on_endpoint(project: &Project) -> Result<BTreeSet<String>> {
    let own = own_volumes(project).filter_map(|(_, it)| text(&it["name"]));
    let kept: BTreeSet<String> = match inspect(&volume_of(project))? {
        Some(pod) => {
            label(&pod, KEPT_LABEL).unwrap_or_default().split(',').map(str::to_owned).collect()
        }
        None => {
            let all = docker::run(["volume", "ls", "--quiet"])?;
            all.lines().map(str::to_owned).collect()
        }
    };
    Ok(own.filter(|it| kept.contains(it)).collect())
}

/// Refuses to start a pod on its own copy of a volume that the endpoint got later, as by a restore.
pub fn check_current(project: &Project, kept: &BTreeSet<String>) -> Result<()> {
    let Some(pod) = inspect(&volume_of(project))? else {
        kept.iter()
            .for_each(|it| progress::line(&format!("the pod uses the existing volume {it}")));
        return Ok(());
    };
    for name in
        own_volumes(project).filter_map(|(_, it)| text(&it["name"])).filter(|it| !kept.contains(it))
    {
        let is_newer = |it: Value| {
            it["CreatedAt"].as_str() > pod["CreatedAt"].as_str()
                && label(&it, COPY_LABEL) != pod["CreatedAt"].as_str()
        };
        ensure!(
            !inspect(&name)?.is_some_and(is_newer),
            "volume {name} is newer than the pod's own. To use it, and delete all volumes in the pod, run:\n  \
             berth compose down && docker volume rm {}\nTo start without it, run `berth compose --keep-path up`",
            volume_of(project)
        );
    }
    Ok(())
}

/// Refuses to create an empty volume in a pod if the endpoint has the project's volume of that name.
/// `in_pod` has the names of the pod's volumes, one on each line.
pub fn check_none_left_outside(project: &Project, in_pod: &str) -> Result<()> {
    for name in own_volumes(project).filter_map(|(_, it)| text(&it["name"])) {
        ensure!(
            in_pod.lines().any(|it| it == name) || inspect(&name)?.is_none(),
            "the pod was created without volume {name} of the endpoint. To use it, declare it with `external: true` and \
             `name: {name}`.\nTo start with an empty one, run `berth compose --keep-path up`"
        );
    }
    Ok(())
}

/// Returns the options that label a new pod's volume. With the labels of the volumes in it, their
/// schedules cover it.
pub fn labels_of_pod(project: &Project, kept: &BTreeSet<String>) -> Vec<String> {
    let labels = own_volumes(project).flat_map(|(_, it)| label_options(it));
    let kept = (!kept.is_empty())
        .then(|| format!("--label={KEPT_LABEL}={}", Vec::from_iter(kept.clone()).join(",")));
    labels.filter(|it| !it.starts_with("--label=berth.")).chain(kept).collect()
}

/// Returns the options with which Compose takes the volume `name` for its own.
pub fn labels_of(project: &Project, name: &str) -> Vec<String> {
    let Some((key, volume)) = own_volumes(project).find(|(_, it)| it["name"] == name) else {
        return Vec::new();
    };
    let own = [
        format!("--label={COMPOSE_PROJECT_LABEL}={}", project.name),
        format!("--label=com.docker.compose.volume={key}"),
    ];
    label_options(volume)
        .filter(|it| !it.starts_with("--label=berth.capacity="))
        .chain(own)
        .collect()
}

/// Copies the volumes of the project's pod to the endpoint, and removes the pod's volume.
pub fn leave(project: &Project, line: &CommandLine) -> Result<()> {
    let (name, all) = (volume_of(project), project.with_all_profiles(line));
    let Some(pod) = inspect(&name)? else { return Ok(()) };
    let is_down =
        labelled("/containers/json", &format!("{PROJECT_LABEL}={}", project.name))?.is_empty();
    ensure!(is_down, "the project's pod still exists; run `berth compose down` first");
    let status = &pod["Status"]["berth"];
    ensure!(
        status["snapshots"].as_u64().unwrap_or(0) == 0,
        "the snapshots of the pod would be lost; delete them with `berth volume snapshot {name} NAME --drop`"
    );
    let (source, id) =
        (format!("--volume={name}:/pod"), pod["CreatedAt"].as_str().unwrap_or_default());
    let run = |mounts: &[&str], script: &str, argument: &str| {
        let start = ["run", "--rm", "--network=none", "--entrypoint=sh", &source];
        docker::run(
            [&start[..], mounts, &[engine::default_image(), "-ec", script, argument]].concat(),
        )
    };
    for volume in run(&[], LIST, "list")?.lines() {
        match inspect(volume)? {
            Some(found) => ensure!(
                label(&found, COPY_LABEL) == Some(id),
                "the endpoint has another volume {volume}, which the pod did not use; back it up if you need it, and remove it"
            ),
            None => {
                let own = [
                    format!("--label={COPY_LABEL}={id}"),
                    format!("--opt=Capacity={}B", status["capacity"]),
                    "--".to_owned(),
                    volume.to_owned(),
                ];
                docker::run(
                    ["volume", "create"]
                        .map(str::to_owned)
                        .into_iter()
                        .chain(labels_of(&all, volume))
                        .chain(own),
                )?;
            }
        }
        progress::line(&format!("copying volume {volume} out of the pod"));
        run(&[&format!("--volume={volume}:/to:nocopy")], COPY, volume)
            .context("the project stays in its pod")?;
    }
    docker::run(["volume", "rm", &name]).map(drop)
}

/// Returns the volumes that Compose creates as disks, by their keys.
fn own_volumes(project: &Project) -> impl Iterator<Item = (&String, &Value)> {
    let all = project.model["volumes"].as_object().into_iter().flatten();
    all.filter(|(_, it)| it["external"] != true && it["driver_opts"]["device"].is_null())
}

fn label_options(volume: &Value) -> impl Iterator<Item = String> {
    let labels = volume["labels"].as_object().into_iter().flatten();
    labels.filter_map(|(key, value)| Some(format!("--label={key}={}", text(value)?)))
}

fn volume_of(project: &Project) -> String {
    engine::volume_of(&format!("{}-pod", project.name))
}

fn inspect(volume: &str) -> Result<Option<Value>> {
    match docker::get(None, &format!("/volumes/{volume}"), &[]) {
        Err(error) if error.to_string().to_lowercase().contains("no such volume") => Ok(None),
        found => found.map(Some),
    }
}

/// A restore adds labels, which only the status shows.
fn label<'a>(volume: &'a Value, key: &str) -> Option<&'a str> {
    volume["Labels"][key].as_str().or(volume["Status"]["berth"]["labels"][key].as_str())
}
