//! The preview of a planned operation: the output of `--dry-run`, and the warnings before the operation.

use crate::verbs::inspect::risks;
use crate::verbs::output::{self, Format};
use crate::verbs::placement::capacity::move_table;
use crate::verbs::warnings;
use anyhow::Result;
use berth_client::Client;
use berth_client::view::{PreviewRequest, PreviewView, ShutdownRequest};
use std::time::Duration;

/// A preview must not hold up a host that is about to lose its power.
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn show(client: &Client, request: &PreviewRequest, format: Format) -> Result<()> {
    let view = client.preview(request).await?;
    if format != Format::Table {
        return output::structured(format, &view);
    }
    let disks =
        view.disks.iter().map(|it| [&it.kind, &it.name, &it.from, &it.to].map(Clone::clone).into());
    move_table(&view.moves, disks)?;
    let stuck = view.moves.iter().filter(|one| one.to.is_none()).count();
    output::line(&format!("without another host: {stuck}; new risks: {}", view.risks.len()))?;
    new_risks(request, &view)
        .try_for_each(|line| output::line(&berth_model::notation::escape_line(&line)))
}

/// Returns the IDs of the container VMs that the operation concerns.
pub async fn warn(client: &Client, request: &PreviewRequest) -> Vec<String> {
    match tokio::time::timeout(TIMEOUT, client.preview(request)).await {
        Ok(Ok(view)) => {
            let stuck = view.moves.iter().filter_map(|one| {
                let stops = !matches!(
                    request,
                    PreviewRequest::Drain { .. }
                        | PreviewRequest::ClusterDrain { .. }
                        | PreviewRequest::RollingMaintenance { .. }
                ) && one.name.is_some();
                let fate = if stops { "will be down" } else { "cannot move" };
                let name = one.name.as_ref().unwrap_or(&one.id);
                Some(format!("{name} {fate}: {}", one.explanation.as_ref()?.summary))
            });
            warnings::print(stuck.chain(new_risks(request, &view)));
            return view.moves.into_iter().filter(|it| it.name.is_some()).map(|it| it.id).collect();
        }
        // The operation reports a wrong request itself. A host's own certificate may not ask for a preview.
        Ok(Err(error))
            if error.problem().is_some_and(|it| {
                (400..429).contains(&it.status)
                    && !it.detail.starts_with("no such path")
                    && !it.detail.starts_with("the risks are unknown")
            }) => {}
        Ok(Err(error))
            if matches!(
                request,
                PreviewRequest::Balance { .. }
                    | PreviewRequest::Migration { .. }
                    | PreviewRequest::Maintenance { .. }
            ) && error.problem().is_some_and(|it| it.status == 404) => {}
        Ok(Err(_)) | Err(_) => warnings::print([
            "no preview is available; check `berth get risks` afterwards".to_owned(),
        ]),
    }
    Vec::new()
}

/// Returns the reason why the host must not be powered off, if the cell needs its scheduler.
pub(super) async fn scheduler_obstacle(client: &Client, host: &str) -> Option<String> {
    let options = ShutdownRequest { reboot: true, policy: None };
    let request = PreviewRequest::Shutdown { host: host.to_owned(), options };
    let view = tokio::time::timeout(TIMEOUT, client.preview(&request)).await.ok()?.ok()?;
    view.obstacles.into_iter().find(|it| it.starts_with(PreviewView::NEEDS_SCHEDULER))
}

fn new_risks(request: &PreviewRequest, view: &PreviewView) -> impl Iterator<Item = String> {
    let when = if matches!(request, PreviewRequest::RollingMaintenance { .. }) {
        "during the maintenance"
    } else {
        "afterwards"
    };
    let all = view
        .risks
        .iter()
        .map(move |it| format!("{when}, {}", risks::summary(it, risks::NAMES_MAX)));
    all.chain(view.obstacles.iter().cloned())
}
