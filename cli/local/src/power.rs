//! `berth host kill` and `berth host revive`: a simulated power failure of a host of a local cell.
//!
//! A marker beside each pid file keeps `berth up` from restarting the process. The next `berth up`
//! removes the markers.

use crate::cell_file::{CellFile, HostEntry, Process};
use crate::process_id::ProcessIdentity;
use crate::state::{self, StateLock};
use crate::{guests, members};
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::clock::wait_until;
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Clone, Debug, clap::Args)]
pub struct PowerArguments {
    /// Name of the host.
    pub host: String,
    /// State directory given to `berth up` [default: $XDG_STATE_HOME/berth or
    /// ~/.local/state/berth].
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
}

/// Kills the host's node, keeper, switch and container VMs without warning.
pub async fn kill(arguments: &PowerArguments) -> Result<()> {
    let (_, cell, host) = find(arguments)?;
    for process in processes(&cell, &host) {
        let marker = process.kill_marker();
        std::fs::write(&marker, "")
            .with_context(|| format!("cannot write {}", marker.display()))?;
    }
    let running: Vec<ProcessIdentity> =
        processes(&cell, &host).filter_map(Process::running).collect();
    for process in &running {
        process.signal(Signal::KILL)?;
    }
    for process in &running {
        ensure!(
            members::ended_within(process, TIMEOUT).await?,
            "cannot kill process {}",
            process.pid
        );
    }
    let boot = host.run.join(berth_node_base::clock::SIMULATED_BOOT_FILE);
    std::fs::write(&boot, format!("+{}", berth_node_base::clock::now().0))
        .with_context(|| format!("cannot write {}", boot.display()))?;
    guests::power_off(&CellFile { hosts: vec![host], ..cell }).await.map(drop)
}

/// Lets `berth up` restart the host, and waits until its processes run.
pub async fn revive(arguments: &PowerArguments) -> Result<()> {
    let (state, cell, host) = find(arguments)?;
    ensure!(
        StateLock::is_held(&state),
        "`berth up` is not running; run it again, which starts every host"
    );
    processes(&cell, &host).try_for_each(Process::remove_kill_marker)?;
    let started = wait_until(TIMEOUT, || async {
        let stopped = processes(&cell, &host).find(|process| process.running().is_none());
        stopped.map_or(Ok(()), |process| {
            Err(format!("{} did not start; see {}", process.label(), process.log.display()))
        })
    });
    started.await.map_err(|reason| anyhow!(reason))
}

fn find(arguments: &PowerArguments) -> Result<(PathBuf, CellFile, HostEntry)> {
    let state = arguments.state.clone().map_or_else(state::default_directory, Ok)?;
    let cell = CellFile::read(&state)?.with_context(|| {
        format!(
            "this works only on a cell of `berth up`, and none is running from {}; pass its --state, or see `berth what-if` for a real cell",
            state.display()
        )
    })?;
    let host = cell.hosts.iter().find(|host| host.name == arguments.host).cloned();
    let names: Vec<&str> = cell.hosts.iter().map(|host| host.name.as_str()).collect();
    let host = host.with_context(|| {
        format!("no host `{}`; use one of: {}", arguments.host, names.join(", "))
    })?;
    Ok((state, cell, host))
}

fn processes<'a>(cell: &'a CellFile, host: &'a HostEntry) -> impl Iterator<Item = &'a Process> {
    cell.processes.iter().filter(|process| process.host.as_ref() == Some(&host.name))
}

impl Process {
    /// Returns true if `berth host kill` has marked the process to stay stopped.
    pub(crate) fn is_killed(&self) -> bool {
        self.kill_marker().exists()
    }

    pub(crate) fn remove_kill_marker(&self) -> Result<()> {
        if self.is_killed() {
            std::fs::remove_file(self.kill_marker())
                .with_context(|| format!("cannot remove {}", self.kill_marker().display()))?;
        }
        Ok(())
    }

    fn kill_marker(&self) -> PathBuf {
        self.pid_file.with_extension("killed")
    }
}
