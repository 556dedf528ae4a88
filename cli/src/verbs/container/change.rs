//! `berth start`, `stop`, `restart`, `unpin` and `delete`.

use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output, several};
use anyhow::{Context, Result};
use berth_client::WriteOptions;
use berth_client::view::StopRequest;

/// Start container VMs.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth start web")]
pub struct StartArguments {
    /// Names, IDs or ID prefixes of the container VMs.
    #[arg(required = true)]
    containers: Vec<String>,
    /// Do not wait until the container's process is running.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Stop container VMs.
///
/// Sends the stop signal, then SIGKILL after the grace period.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth stop web\n  \
    berth stop web --signal SIGINT --grace 30")]
pub struct StopArguments {
    /// Names, IDs or ID prefixes of the container VMs.
    #[arg(required = true)]
    containers: Vec<String>,
    /// Signal name or number [default: the container's stop signal].
    #[arg(long, short)]
    signal: Option<String>,
    /// Seconds to wait before SIGKILL [default: the container's stop timeout].
    #[arg(long, short = 't', value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    grace: Option<u32>,
    /// Do not wait until the command has taken effect.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Remove the pins of container VMs to a host and a datastore.
///
/// Each keeps running where it is, and can then fail over and migrate.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth unpin web")]
pub struct UnpinArguments {
    /// Names, IDs or ID prefixes of the container VMs.
    #[arg(required = true)]
    containers: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

/// Delete container VMs and their disks.
///
/// `berth delete KIND NAME...` deletes objects of any kind, like `berth KIND delete NAME...`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth delete web db --force\n  \
    berth delete rule web-apart")]
pub struct DeleteArguments {
    /// Names, IDs or ID prefixes of the container VMs.
    #[arg(required = true)]
    containers: Vec<String>,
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
    let StartArguments { containers, no_wait, connection } = arguments;
    let client = connection.client()?;
    let start = async |name: &str| {
        with_host_reasons(client.start_container_vm(name, &options(no_wait)).await)
            .with_context(|| format!("`{name}` was not started"))
    };
    several::print_each(&containers, &get::CONTAINER_VMS, connection.output, start).await
}

pub async fn stop(arguments: StopArguments) -> Result<()> {
    let StopArguments { containers, signal, grace, no_wait, connection } = arguments;
    let (client, request) = (connection.client()?, StopRequest { signal, grace_seconds: grace });
    let stop = async |name: &str| {
        with_host_reasons(client.stop_container_vm(name, &request, &options(no_wait)).await)
            .with_context(|| format!("`{name}` was not stopped"))
    };
    several::print_each(&containers, &get::CONTAINER_VMS, connection.output, stop).await
}

pub async fn restart(arguments: StopArguments) -> Result<()> {
    let StopArguments { containers, signal, grace, no_wait, connection } = arguments;
    let (client, request) = (connection.client()?, StopRequest { signal, grace_seconds: grace });
    let restart = async |name: &str| {
        with_host_reasons(client.restart_container_vm(name, &request, &options(no_wait)).await)
            .with_context(|| format!("`{name}` was not restarted"))
    };
    several::print_each(&containers, &get::CONTAINER_VMS, connection.output, restart).await
}

pub async fn unpin(UnpinArguments { containers, connection }: UnpinArguments) -> Result<()> {
    let client = connection.client()?;
    let unpin = async |name: &str| {
        let response = client.unpin_container_vm(name, &WriteOptions::default()).await;
        response.with_context(|| format!("`{name}` was not unpinned"))
    };
    several::print_each(&containers, &get::CONTAINER_VMS, connection.output, unpin).await
}

pub async fn delete(arguments: DeleteArguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let options = WriteOptions { force: arguments.force, ..options(arguments.no_wait) };
    let delete = async |name: &str| {
        with_host_reasons(client.delete_container_vm(name, &options).await)
            .with_context(|| format!("`{name}` was not deleted"))?;
        output::line(&format!("{name} deleted"))
    };
    several::each(&arguments.containers, delete).await
}
