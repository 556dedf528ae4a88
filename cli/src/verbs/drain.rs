//! `berth datastore drain`: moves the volumes off a datastore and reports everything that remains.

use super::connection::Connection;
use super::output::{self, Format};
use super::rejection::with_host_reasons;
use super::volume::jobs;
use anyhow::{Context, Result, bail};
use berth_client::view::{DrainRequest, DrainView, DrainedVolumeView};
use berth_client::{Client, WriteOptions};

/// Move all volumes off a datastore and stop new placements on it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth datastore drain old-nfs --to shared")]
pub struct Arguments {
    /// Name or ID of the datastore.
    datastore: String,
    /// Name or ID of the target datastore [default: for each volume, the datastore with the most
    /// free space that has the same class and is reachable from all the volume's hosts].
    #[arg(long, value_name = "DATASTORE")]
    to: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { datastore, to, connection } = arguments;
    let (client, format) = (connection.client()?, connection.output);
    let response =
        client.drain_datastore(&datastore, &DrainRequest { to }, &WriteOptions::NONE).await;
    let initial =
        with_host_reasons(response).with_context(|| format!("`{datastore}` was not drained"))?;
    tokio::select! {
        () = wait_for_moves(&client, &initial.volumes, format) => {}
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("cannot listen for signals")?;
            bail!("interrupted; the moves continue, and `berth volume cancel` cancels one");
        }
    }
    let remaining = with_host_reasons(client.datastore_drain(&datastore).await)
        .with_context(|| format!("cannot list the remaining contents of `{datastore}`"))?;
    let remaining = with_reasons(remaining, &initial.volumes);
    let is_empty = remaining == DrainView::default();
    match format {
        Format::Json | Format::Yaml => output::structured(format, &remaining)?,
        Format::Table if is_empty => output::line(&format!("{datastore} is empty"))?,
        Format::Table => output::table(&["kind", "name", "reason"], rows(&remaining))?,
    }
    if !is_empty {
        bail!("{datastore} is not empty; resolve the reasons above and drain it again");
    }
    Ok(())
}

/// Waits in turn for each volume that is being moved.
async fn wait_for_moves(client: &Client, volumes: &[DrainedVolumeView], format: Format) {
    for volume in volumes.iter().filter(|volume| volume.to.is_some()) {
        let name = &volume.volume;
        let print_progress = |percent: u8| match format {
            Format::Table => output::line(&format!("{name}: {percent} %")),
            Format::Json | Format::Yaml => Ok(()),
        };
        if let Ok(view) = jobs::fetch_volume(client, name).await {
            // Ignore a failed move here: the final drain status reports the reason.
            let _ended = jobs::wait(client, view, print_progress).await;
        }
    }
}

/// Copies the reasons why volumes cannot be moved from the response that started the drain
/// (`initial`) into the final drain status. The API reports these reasons only in that first
/// response.
fn with_reasons(mut remaining: DrainView, initial: &[DrainedVolumeView]) -> DrainView {
    for volume in remaining.volumes.iter_mut().filter(|volume| volume.to.is_none()) {
        let before = initial.iter().find(|before| before.volume == volume.volume);
        let refused = before.and_then(|before| before.stays.clone());
        volume.stays = refused.or(volume.stays.take());
    }
    remaining
}

fn rows(remaining: &DrainView) -> Vec<Vec<String>> {
    let row =
        |kind: &str, name: &String, why: &str| vec![kind.to_owned(), name.clone(), why.to_owned()];
    let volumes = remaining.volumes.iter().map(|volume| {
        let why = match (&volume.to, &volume.stays) {
            (Some(to), _) => format!("it is moving to {to}"),
            (None, Some(reason)) => reason.clone(),
            (None, None) => "it is new; drain again".to_owned(),
        };
        row("volume", &volume.volume, &why)
    });
    let vms = remaining.container_vms.iter();
    let vms = vms.map(|name| row("container VM", name, "a drain does not move its delta disk"));
    let images =
        remaining.images.iter().map(|name| row("image", name, "no other datastore has it"));
    let unknown = remaining.unknown.iter();
    let unknown = unknown.map(|path| row("files", path, "the files belong to no known volume"));
    volumes.chain(vms).chain(images).chain(unknown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, to: Option<&str>, stays: Option<&str>) -> DrainedVolumeView {
        let [to, stays] = [to, stays].map(|text| text.map(str::to_owned));
        DrainedVolumeView { volume: name.to_owned(), to, stays }
    }

    #[test]
    fn objects_left_after_datastore_drain_are_listed_with_reasons() {
        let initial = [volume("a", Some("ssd-2"), None), volume("b", None, Some("it is busy"))];
        let remaining = DrainView {
            volumes: vec![
                volume("a", None, Some("the disk is full")),
                volume("b", None, None),
                volume("c", None, None),
            ],
            container_vms: vec!["default/db".to_owned()],
            images: vec!["busybox:latest".to_owned()],
            unknown: vec!["volumes/main/volume-1".to_owned()],
        };
        let rows = rows(&with_reasons(remaining, &initial));
        let reasons: Vec<&str> = rows.iter().map(|row| row[2].as_str()).collect();
        assert_eq!(reasons[..3], ["the disk is full", "it is busy", "it is new; drain again"]);
        let kinds: Vec<&str> = rows[3..].iter().map(|row| row[0].as_str()).collect();
        assert_eq!(kinds, ["container VM", "image", "files"]);
    }
}
