//! `berth restore` and `berth recover`: a cell out of a backup, or out of what one replica has
//! left. Both work on files while no scheduler runs; docs/backup.md says when to use which.

use super::backup;
use crate::verbs::output;
use anyhow::{Context, Result, bail};
use berth_cli_base::clock;
use berth_scheduler::backup::restore::{self, Begun};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Make the first replica of a cell that goes on from a backup.
///
/// The cell keeps its id, so that its certificates stand. Its first leader starts, stops and
/// deletes nothing until every host has said what runs there: see `berth get cell`.
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArguments {
    /// As `berth backup` wrote it.
    file: PathBuf,
    /// The `data` directory of the scheduler that is to be the first; it must be empty.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
    /// That scheduler's number.
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    replica: u64,
    /// Where other schedulers will reach it: `raft.listen` of its configuration, or the address in
    /// front of that.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = berth_cli_base::config::names::address)]
    address: SocketAddr,
}

/// Let one replica go on alone when the others are lost FOR GOOD.
///
/// DANGER. What was acknowledged and had not reached this replica is lost, and if the others still
/// run, there are two cells. With a majority of replicas left, replace the lost ones instead.
/// Stop this replica's scheduler first, and copy its directory away.
#[derive(Clone, Debug, clap::Args)]
pub struct RecoverArguments {
    /// The `data` directory of the replica that is left.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
    /// Say that you have read the above.
    #[arg(long)]
    i_know_that_writes_may_be_lost: bool,
}

pub fn restore(arguments: RestoreArguments) -> Result<()> {
    let RestoreArguments { file, data, replica, address } = arguments;
    if replica == 0 {
        bail!("replicas are numbered from 1");
    }
    let taken = backup::read(&file)?;
    let begun = restore::restore(taken, &data, (replica, address), clock::wall())
        .with_context(|| format!("{} was not restored", file.display()))?;
    tell(&begun)
}

pub fn recover(arguments: RecoverArguments) -> Result<()> {
    let RecoverArguments { data, i_know_that_writes_may_be_lost: known } = arguments;
    if !known {
        bail!(
            "nothing was done: writes that had not reached this replica will be lost, and a group \
             that still has its majority must not be recovered; read docs/backup.md, then say \
             --i-know-that-writes-may-be-lost"
        );
    }
    let begun = restore::recover(&data, clock::wall())
        .with_context(|| format!("the replica in {} was not recovered", data.display()))?;
    if begun.unconfirmed > 0 {
        output::line(&format!(
            "{} entries that the lost replicas may not have confirmed count from now on",
            begun.unconfirmed
        ))?;
    }
    tell(&begun)
}

fn tell(begun: &Begun) -> Result<()> {
    let Begun { cell, incarnation, replica, container_vms, hosts, .. } = begun;
    output::line(&format!(
        "replica {replica} is the only one of {cell}, incarnation {}: {container_vms} container \
         VMs on {hosts} hosts\n\
         start its scheduler; `berth get cell` says which hosts have yet to answer, `berth host \
         give-up` ends the wait for a lost one, and `berth replica add` brings others in, under new numbers",
        incarnation.0
    ))
}
