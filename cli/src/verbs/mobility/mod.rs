//! `berth migrate`. The submodules hold the commands that move many container VMs: `host drain`,
//! `cluster drain`, `cluster rolling`, `cluster upgrade-hosts` and `balance`.
//!
//! Progress goes to standard error and results go to standard output. If a command is interrupted,
//! the cell continues the migration, drain or maintenance.

mod arrivals;
pub mod balance;
pub mod cell_plan;
pub mod cluster_drain;
pub mod drain;
pub mod preview;
pub mod rolling;
pub mod upgrade;

use super::connection::Connection;
use super::get::{self, Columns};
use super::polling::retry_unavailable;
use super::rejection::with_host_reasons;
use anyhow::{Context, Result, bail};
use berth_cli_base::{progress, units};
use berth_client::view::{MigrationOptions, MigrationView, PreviewRequest};
use berth_client::{Client, WriteOptions};
use berth_model::mobility::MigrationMode;

/// Seconds between progress messages for a running migration.
const PROGRESS_SECONDS: u8 = 5;

/// Migrate a container VM to another host, cluster or datastore.
///
/// Of a stopped container VM, only the disks move.
/// `berth get migrations` lists all migrations.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth migrate web\n  \
    berth migrate web --to h2\n  \
    berth migrate web --to-cluster west\n  \
    berth migrate web --datastore ssd-2\n  \
    berth migrate web --cancel")]
pub struct Arguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    /// Name or ID of the target host [default: the best host that fits].
    #[arg(long, value_name = "HOST")]
    to: Option<String>,
    /// Name or ID of the target cluster. Disks that this cluster cannot reach are copied.
    #[arg(long, value_name = "CLUSTER")]
    to_cluster: Option<String>,
    /// Name or ID of a datastore to which the migration moves the delta disk and the disk volumes.
    #[arg(long, value_name = "DATASTORE")]
    datastore: Option<String>,
    /// Stop the container VM and start it on the target, instead of migrating it live.
    #[arg(long)]
    cold: bool,
    /// Migrate cold if a live migration is refused, for example because of the target's CPU model.
    #[arg(long, conflicts_with = "cold")]
    allow_cold: bool,
    /// Cancel the migration in progress.
    #[arg(long, conflicts_with_all = ["to", "to_cluster", "datastore", "cold", "allow_cold"])]
    cancel: bool,
    /// Show the moves and the risks that they add, and change nothing.
    #[arg(long, conflicts_with = "cancel")]
    dry_run: bool,
    /// Do not wait until the migration has finished.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

pub const MIGRATIONS: Columns<MigrationView> = Columns {
    header: &[
        "number", "name", "from", "to", "mode", "started", "state", "duration", "downtime", "sent",
        "reason",
    ],
    row: |one| {
        let took = one.ended_at_ms.map(|end| units::seconds(end.saturating_sub(one.began_at_ms)));
        vec![
            one.number.to_string(),
            one.name.clone(),
            one.from.clone(),
            one.to.clone(),
            one.manner.name().to_owned(),
            units::time(one.began_at_ms),
            state_label(one).to_owned(),
            took.unwrap_or_default(),
            one.downtime_ms.map(|ms| format!("{ms} ms")).unwrap_or_default(),
            one.sent_bytes.map(units::bytes).unwrap_or_default(),
            one.why.as_ref().unwrap_or(&one.reason).clone(),
        ]
    },
    // Tables are sorted by this key. Making it constant keeps the rows in the API's order, which is
    // by migration number.
    name: |_| "",
};

/// Returns a migration's state for display, showing the API state `going` as `migrating`.
fn state_label(migration: &MigrationView) -> &str {
    if migration.state == "going" { "migrating" } else { &migration.state }
}

pub async fn migrate(arguments: Arguments) -> Result<()> {
    let Arguments {
        container,
        to,
        to_cluster,
        datastore,
        cold,
        allow_cold,
        cancel,
        dry_run,
        no_wait,
        connection,
    } = arguments;
    let (client, options) = (connection.client()?, &WriteOptions::NONE);
    let (response, expected_state) = match cancel {
        true => (client.cancel_migration(&container, options).await, "cancelled"),
        false => {
            let mut request = MigrationOptions::default();
            (request.to, request.to_cluster, request.cold) = (to, to_cluster, cold);
            (request.datastore, request.allow_cold) = (datastore, allow_cold);
            let operation = PreviewRequest::Migration {
                container: container.clone(),
                options: request.clone(),
            };
            if dry_run {
                return preview::show(&client, &operation, connection.output).await;
            }
            preview::warn(&client, &operation).await;
            (client.migrate_with(&container, &request, options).await, "moved")
        }
    };
    let mut migrations = with_host_reasons(response)
        .with_context(|| format!("nothing was {expected_state}"))?
        .migrations;
    let mut running = Vec::new();
    if !no_wait {
        for one in migrations.iter().filter(|one| one.manner == MigrationMode::Cold) {
            // The error of an earlier start says nothing about this migration.
            if !client.container_vm(&one.container).await.is_ok_and(|vm| arrivals::has_failed(&vm))
            {
                running.push(one.container.clone());
            }
        }
        for one in &mut migrations {
            progress::line(&format!(
                "{}: from {} to {}, {}",
                one.name,
                one.from,
                one.to,
                state_label(one)
            ));
            *one = await_end(&client, one.number).await?;
        }
    }
    let unexpected = migrations
        .iter()
        .find(|one| one.ended_at_ms.is_some() && one.state != expected_state)
        .cloned();
    get::print_all(&MIGRATIONS, migrations, connection.output)?;
    match unexpected {
        Some(MigrationView { name, why: Some(why), .. }) => bail!("{name} was not moved: {why}"),
        Some(MigrationView { name, to, .. }) => bail!("too late to cancel: {name} is on {to}"),
        None => {
            arrivals::confirm(
                &client,
                "the migration has ended",
                running,
                false,
                berth_cli_base::clock::now() + std::time::Duration::from_secs(150),
            )
            .await
        }
    }
}

pub async fn await_end(client: &Client, number: u64) -> Result<MigrationView> {
    let started = berth_cli_base::clock::now();
    loop {
        let response = retry_unavailable(None, async || {
            client.await_migration(number, PROGRESS_SECONDS).await
        })
        .await;
        let one =
            response.with_context(|| format!("cannot get the status of migration {number}"))?;
        if one.ended_at_ms.is_some() {
            return Ok(one);
        }
        let seconds = berth_cli_base::clock::now().duration_since(started).as_secs();
        let remaining = one.left_bytes.map(units::bytes).zip(one.total_bytes.map(units::bytes));
        let remaining = remaining
            .map(|(remaining, all)| format!(", {remaining} of {all} left"))
            .unwrap_or_default();
        progress::line(&format!(
            "{}: still {} after {seconds} s{remaining}",
            one.name,
            state_label(&one)
        ));
    }
}
