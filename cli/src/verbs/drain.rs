//! `berth datastore drain`: moves the contents off a datastore and reports everything that remains.

use super::connection::Connection;
use super::mobility::{await_end, preview};
use super::output::{self, Format};
use super::rejection::with_host_reasons;
use super::volume::jobs;
use anyhow::{Context, Result, bail};
use berth_cli_base::progress;
use berth_client::view::{DrainRequest, DrainView, DrainedVolumeView, PreviewRequest};
use berth_client::{Client, WriteOptions};

/// Stop new placements on a datastore, and move its contents elsewhere.
///
/// Moves volumes, images, and delta disks. Migrates the container VMs that use them.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth datastore drain old-nfs --to shared")]
pub struct Arguments {
    /// Name or ID of the datastore.
    datastore: String,
    /// Name or ID of the target datastore [default: for each disk, the datastore with the most
    /// free space that has the same class and is reachable from all the disk's hosts].
    #[arg(long, value_name = "DATASTORE")]
    to: Option<String>,
    /// Show the moves and the risks that they add, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { datastore, to, dry_run, connection } = arguments;
    let (client, format) = (connection.client()?, connection.output);
    let options = DrainRequest { to: to.clone() };
    let operation = PreviewRequest::DatastoreDrain { datastore: datastore.clone(), options };
    super::warnings::of_drained_datastore(&client, &datastore).await;
    if dry_run {
        return preview::show(&client, &operation, format).await;
    }
    preview::warn(&client, &operation).await;
    let remaining = tokio::select! {
        remaining = drain(&client, &datastore, to, format) => remaining?,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("cannot listen for signals")?;
            bail!(
                "interrupted; the started moves continue, and `berth volume cancel` or \
                 `berth migrate --cancel` cancels one"
            );
        }
    };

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

/// Starts moves and waits for them, for as long as that leaves fewer disks. One request cannot start
/// all: migrations have limits, and a container VM cannot migrate while its volume moves.
async fn drain(
    client: &Client,
    datastore: &str,
    to: Option<String>,
    format: Format,
) -> Result<DrainView> {
    let request = DrainRequest { to };
    let disks =
        |view: &DrainView| view.volumes.len() + view.container_vms.len() + view.image_readers.len();
    loop {
        let response = client.drain_datastore(datastore, &request, &WriteOptions::NONE).await;
        let initial = with_host_reasons(response)
            .with_context(|| format!("`{datastore}` was not drained"))?;
        wait_for_moves(client, &initial.volumes, format).await;
        for disk in initial.delta_disks.iter().chain(&initial.image_readers) {
            let Some(number) = disk.migration else { continue };
            progress::line(&format!("{}: migrating", disk.container_vm));
            await_end(client, number).await?;
        }
        let remaining = with_host_reasons(client.datastore_drain(datastore).await)
            .with_context(|| format!("cannot list the remaining contents of `{datastore}`"))?;
        if disks(&remaining) == 0 || disks(&remaining) >= disks(&initial) {
            return Ok(with_reasons(remaining, &initial));
        }
    }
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

/// Copies the reasons why disks cannot be moved from the response that started the drain
/// (`initial`) into the final drain status. The API reports these reasons only in that first
/// response.
fn with_reasons(mut remaining: DrainView, initial: &DrainView) -> DrainView {
    for disk in remaining.delta_disks.iter_mut().chain(&mut remaining.image_readers) {
        let before = initial
            .delta_disks
            .iter()
            .chain(&initial.image_readers)
            .find(|before| before.container_vm == disk.container_vm);
        disk.stays = before.and_then(|before| before.stays.clone()).or(disk.stays.take());
    }
    for volume in remaining.volumes.iter_mut().filter(|volume| volume.to.is_none()) {
        let before = initial.volumes.iter().find(|before| before.volume == volume.volume);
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
    let vms = vms.map(|name| {
        let disk = remaining.delta_disks.iter().find(|disk| disk.container_vm == *name);
        row(
            "container VM",
            name,
            disk.and_then(|disk| disk.stays.as_deref()).unwrap_or("its delta disk has not moved"),
        )
    });
    let readers = remaining.image_readers.iter().map(|reader| {
        let why = reader.stays.as_deref().map(|why| format!(": {why}")).unwrap_or_default();
        row(
            "container VM",
            &reader.container_vm,
            &format!("it reads its image here until it migrates or restarts{why}"),
        )
    });
    let images =
        remaining.images.iter().map(|name| row("image", name, "no other datastore has it"));
    let unknown = remaining.unknown.iter();
    let unknown = unknown.map(|path| match path.strip_prefix("replaced/") {
        Some("") => row("files", path, "no host can list them; see `berth replaced-disk ls`"),
        Some(id) => row(
            "replaced disk",
            &id.to_owned(),
            "delete it with `berth replaced-disk delete`, or let it expire",
        ),
        None => match path.strip_prefix("placement/") {
            Some(id) => {
                row("placement", &id.to_owned(), "release it, or see the reason with --dry-run")
            }
            None => row("files", path, "the files belong to no known volume"),
        },
    });
    volumes.chain(vms).chain(readers).chain(images).chain(unknown).collect()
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
        let volumes = vec![volume("a", Some("ssd-2"), None), volume("b", None, Some("it is busy"))];
        let initial = DrainView { volumes, ..DrainView::default() };
        let remaining = DrainView {
            volumes: vec![
                volume("a", None, Some("the disk is full")),
                volume("b", None, None),
                volume("c", None, None),
            ],
            container_vms: vec!["default/db".to_owned()],
            delta_disks: Vec::new(),
            image_readers: Vec::new(),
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
