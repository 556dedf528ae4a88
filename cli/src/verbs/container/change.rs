//! `berth start`, `stop`, `unpin` and `delete`.

use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output};
use anyhow::{Context, Result};
use berth_client::WriteOptions;
use berth_client::view::StopRequest;

/// Start a container VM.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth start web")]
pub struct StartArguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    /// Do not wait until the container's process is running.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Stop a container VM.
///
/// Sends the stop signal, then SIGKILL after the grace period.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth stop web\n  \
    berth stop web --signal SIGINT --grace 30")]
pub struct StopArguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    /// Signal name or number [default: the container's stop signal].
    #[arg(long, short)]
    signal: Option<String>,
    /// Seconds to wait before SIGKILL [default: the container's stop timeout].
    #[arg(long, short = 't', value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    grace: Option<u32>,
    /// Do not wait until the container has exited.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Remove a container VM's pins to a host and a datastore.
///
/// It keeps running where it is, and can then fail over and migrate.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth unpin web")]
pub struct UnpinArguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    #[command(flatten)]
    connection: Connection,
}

/// Delete a container VM and its disk.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth delete web --force")]
pub struct DeleteArguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    /// Kill the container VM if it is running.
    #[arg(long, short)]
    force: bool,
    /// Do not wait until the container VM's disk is deleted.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

fn options(no_wait: bool) -> WriteOptions {
    WriteOptions { wait: !no_wait, ..WriteOptions::default() }
}

pub async fn start(arguments: StartArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let response =
        client.start_container_vm(&arguments.container, &options(arguments.no_wait)).await;
    let started = with_host_reasons(response)
        .with_context(|| format!("`{}` was not started", arguments.container))?;
    get::print(&get::CONTAINER_VMS, &started, arguments.connection.output)
}

pub async fn stop(arguments: StopArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let request = StopRequest { signal: arguments.signal, grace_seconds: arguments.grace };
    let response =
        client.stop_container_vm(&arguments.container, &request, &options(arguments.no_wait)).await;
    let stopped = with_host_reasons(response)
        .with_context(|| format!("`{}` was not stopped", arguments.container))?;
    get::print(&get::CONTAINER_VMS, &stopped, arguments.connection.output)
}

pub async fn unpin(arguments: UnpinArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let response = client.unpin_container_vm(&arguments.container, &WriteOptions::default()).await;
    let unpinned =
        response.with_context(|| format!("`{}` was not unpinned", arguments.container))?;
    get::print(&get::CONTAINER_VMS, &unpinned, arguments.connection.output)
}

pub async fn delete(arguments: DeleteArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let options = WriteOptions { force: arguments.force, ..options(arguments.no_wait) };
    with_host_reasons(client.delete_container_vm(&arguments.container, &options).await)
        .with_context(|| format!("`{}` was not deleted", arguments.container))?;
    output::line(&format!("{} deleted", arguments.container))
}
