//! `berth restore` rebuilds a cell from a backup. `berth recover` rebuilds it from one surviving
//! replica. Both work on files while no scheduler is running. docs/disaster-recovery.md explains
//! when to use each.

use super::backup;
use crate::daemon::founding::{self, Permit};
use crate::verbs::output;
use anyhow::{Context, Result, bail};
use berth_cli_base::clock;
use berth_scheduler::backup::restore::{self, RestoredCell};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Restore a cell's first replica from a backup.
///
/// The cell keeps its ID, so its certificates stay valid. The first leader does not start, stop or
/// delete anything until every host has reported its VMs (the roll call). `berth get cell` shows
/// the progress.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth restore cell.backup --data /var/lib/berth/scheduler --address 192.0.2.1:7121")]
pub struct RestoreArguments {
    /// Backup file written by `berth backup`.
    file: PathBuf,
    /// The `data` directory of the first scheduler, which must be empty.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
    /// Replica number of the restored scheduler.
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    replica: u64,
    /// Address at which other schedulers will reach the restored scheduler: its `raft.listen`, or
    /// an address that forwards there.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = berth_cli_base::names::address)]
    address: SocketAddr,
}

/// Force one replica to continue after a permanent loss of quorum.
///
/// DANGER: acknowledged writes that had not reached this replica are lost. If the other replicas
/// are still running, the cell splits in two. If a majority of replicas survives, use `berth
/// replica replace` instead.
///
/// Stop this replica's scheduler and copy its data directory first.
#[derive(Clone, Debug, clap::Args)]
pub struct RecoverArguments {
    /// The `data` directory of the surviving replica.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
    /// Confirm that you accept the loss of writes.
    #[arg(long)]
    i_know_that_writes_may_be_lost: bool,
    /// No replica and no backup survives: let the scheduler create an empty cell, which the hosts follow.
    #[arg(long)]
    without_backup: bool,
}

pub fn restore(arguments: RestoreArguments) -> Result<()> {
    let RestoreArguments { file, data, replica, address } = arguments;
    if replica == 0 {
        bail!("replicas are numbered from 1");
    }
    let loaded_backup = backup::read(&file)?;
    let restored = restore::restore(loaded_backup, &data, (replica, address), clock::wall())
        .with_context(|| format!("{} was not restored", file.display()))?;
    print_summary(&restored)
}

pub fn recover(arguments: RecoverArguments) -> Result<()> {
    let RecoverArguments { data, i_know_that_writes_may_be_lost: is_confirmed, without_backup } =
        arguments;
    if !is_confirmed {
        bail!(
            "nothing was changed: recovery loses the writes that had not reached this replica, and \
             must not be used while a majority of replicas survives; read \
             docs/disaster-recovery.md, then \
             pass --i-know-that-writes-may-be-lost"
        );
    }
    if without_backup {
        if founding::has_log(&data)? {
            bail!("nothing was changed: {} has a log; leave out --without-backup", data.display());
        }
        Permit::Replace.grant(&data, "")?;
        return output::line(
            "start this scheduler, which creates an empty cell; add the others as new replicas",
        );
    }
    let restored = restore::recover(&data, clock::wall())
        .with_context(|| format!("the replica in {} was not recovered", data.display()))?;
    if restored.unconfirmed > 0 {
        output::line(&format!(
            "{} entries that the lost replicas may not have confirmed are treated as committed",
            restored.unconfirmed
        ))?;
    }
    print_summary(&restored)
}

fn print_summary(restored: &RestoredCell) -> Result<()> {
    let RestoredCell { cell, incarnation, replica, container_vms, hosts, .. } = restored;
    output::line(&format!(
        "replica {replica} is the only replica of {cell}, incarnation {}: {container_vms} \
         container VMs on {hosts} hosts\nstart its scheduler, with `berth init` on a new \
         machine; `berth get cell` lists the hosts \
         that have yet to report, `berth host give-up` skips a lost host, and `berth replica add` \
         adds replicas under new numbers",
        incarnation.0
    ))
}
