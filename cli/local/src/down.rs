//! Stops a local cell: first the container VMs (gracefully), then the processes. It then removes
//! the network. The state directory is kept.

use super::arguments::DownArguments;
use super::cell_file::{CellFile, Kind, Process};
use super::network::Network;
use super::signals::Signals;
use super::state::{self, StateLock};
use super::{api, guests, members};
use anyhow::{Context, Result};
use berth_cli_base::progress::Progress;
use std::path::Path;
use std::time::Duration;

/// How long `berth down` waits for the lock on the state directory: for the cell's supervisor to
/// exit, or for a `berth up` in progress to roll back.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a process gets to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(15);

pub async fn down(arguments: DownArguments) -> Result<()> {
    let mut signals = Signals::listen()?;
    let mut progress = Progress::new();
    let state = match arguments.state {
        Some(state) => state,
        None => state::default_directory()?,
    };
    if !state.exists() {
        anyhow::bail!(
            "{} does not exist; pass the --state that `berth up` was given",
            state.display()
        );
    }
    let (state, _) = state::open(Some(state))?;
    let lock = StateLock::take_over(&state, TAKE_OVER_TIMEOUT).await?;
    match CellFile::read(&state)? {
        Some(cell) => take_down(&state, &cell, &mut progress, &mut signals).await?,
        None => progress.note(format!("no cell is running from {}", state.display())),
    }
    drop(lock);
    Ok(())
}

/// Shuts down the whole cell. A signal during shutdown aborts the graceful stop of the container
/// VMs.
pub async fn take_down(
    state: &Path,
    cell: &CellFile,
    progress: &mut Progress,
    signals: &mut Signals,
) -> Result<()> {
    progress.begin("container VMs");
    let stopped = tokio::select! {
        stopped = api::stop_all(cell, progress) => stopped,
        _ = signals.next() => Err("interrupted".to_owned()),
    };
    match stopped {
        Ok(0) => progress.done("none running"),
        Ok(count) => progress.done(format!("{count} stopped")),
        Err(reason) => progress.done(format!("not stopped through the API ({reason})")),
    }

    progress.begin("processes");
    let of_kinds = |kinds: &[Kind]| -> Vec<&Process> {
        cell.processes.iter().filter(|process| kinds.contains(&process.kind)).collect()
    };
    let mut forced = members::stop(&of_kinds(&[Kind::Node]), GRACE).await?;
    let runs: Vec<_> = cell.hosts.iter().map(|host| host.run.clone()).collect();
    let warnings = tokio::select! {
        flushed = berth_node::vm::flush_and_power_off(&runs) => {
            flushed.unwrap_or_else(|error| vec![format!("cannot flush container VMs: {error}")])
        }
        _ = signals.next() => vec!["interrupted; container VMs may lose writes".to_owned()],
    };
    for kinds in [&[Kind::Keeper, Kind::Switch][..], &[Kind::Scheduler]] {
        forced.extend(members::stop(&of_kinds(kinds), GRACE).await?);
    }
    progress.done(match forced.is_empty() {
        true => "all stopped".to_owned(),
        false => format!("all stopped; killed: {}", forced.join(", ")),
    });
    warnings.iter().for_each(|warning| progress.note(format!("warning: {warning}")));
    match guests::power_off(cell).await? {
        0 => {}
        count => progress.note(format!("powered off {count} remaining container VMs")),
    }

    if cell.subnet.is_some() {
        progress.begin("network");
        remove_network(cell)?;
        progress.done("removed");
    }
    forget(state, cell)?;
    progress.note(format!("state is kept in {}", state.display()));
    Ok(())
}

/// Removes the namespaces, the bridge and the firewall table.
pub fn remove_network(cell: &CellFile) -> Result<()> {
    let Some(subnet) = cell.subnet else { return Ok(()) };
    let hosts = cell.hosts.iter().map(|host| host.number).max().unwrap_or_default();
    Network { name: cell.name.clone(), subnet, hosts }.tear_down()
}

/// Removes the hosts' run directories and `cell.json`, which mark the cell as running.
pub fn forget(state: &Path, cell: &CellFile) -> Result<()> {
    for host in &cell.hosts {
        if host.run.exists() {
            std::fs::remove_dir_all(&host.run)
                .with_context(|| format!("cannot remove {}", host.run.display()))?;
        }
    }
    let path = CellFile::path(state);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
