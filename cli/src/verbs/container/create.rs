//! `berth create`: a container VM through `/v1`.

use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::placement::demand::{DemandArguments, parse_label};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result};
use berth_client::WriteOptions;
use berth_client::view::ContainerVmRequest;
use berth_model::IdempotencyKey;

/// Create a container VM.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth create --endpoint default --name web --memory 512m --start nginx\n  \
    berth create --endpoint default --cpus 2 --host h1 --rm --start busybox sleep 60")]
pub struct Arguments {
    /// Reference or ID of an image of the endpoint.
    image: String,
    /// Command and arguments [default: the image's command].
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Endpoint that owns the container VM [default: system].
    #[arg(long)]
    endpoint: Option<String>,
    #[command(flatten)]
    container: ContainerArguments,
    /// Start the container VM after creating it.
    #[arg(long)]
    start: bool,
    /// Do not wait until the container VM is placed (and started, with --start).
    #[arg(long)]
    no_wait: bool,
    /// Key that makes retries safe: requests with the same key create one container VM.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<IdempotencyKey>,
    #[command(flatten)]
    connection: Connection,
}

/// The flags that `berth create` and `berth run` share.
#[derive(Clone, Debug, clap::Args)]
pub struct ContainerArguments {
    /// Name of the container VM [default: a generated name].
    #[arg(long)]
    name: Option<String>,
    /// Environment variable, as NAME=value (repeatable).
    #[arg(long, short)]
    env: Vec<String>,
    /// Label, as name=value (repeatable).
    #[arg(long, short, value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// User to run the process as.
    #[arg(long, short)]
    user: Option<String>,
    /// Working directory of the process.
    #[arg(long, short)]
    workdir: Option<String>,
    /// Host name inside the container.
    #[arg(long)]
    hostname: Option<String>,
    /// Reservation to use. The container VM gets the reservation's host and datastore.
    #[arg(long, value_name = "ID")]
    reservation: Option<String>,
    /// Remove the container VM when it exits.
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    demand: DemandArguments,
}

impl ContainerArguments {
    pub fn request(self, image: String, command: Vec<String>) -> ContainerVmRequest {
        ContainerVmRequest {
            image,
            command,
            demand: self.demand.request(),
            reservation: self.reservation,
            name: self.name,
            environment: self.env,
            user: self.user,
            working_directory: self.workdir,
            hostname: self.hostname,
            auto_remove: self.rm,
            labels: self.label.into_iter().collect(),
            ..ContainerVmRequest::default()
        }
    }
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let request = ContainerVmRequest {
        endpoint: arguments.endpoint,
        start: arguments.start,
        ..arguments.container.request(arguments.image, arguments.command)
    };
    let options = WriteOptions {
        wait: !arguments.no_wait,
        key: arguments.idempotency_key,
        ..WriteOptions::default()
    };
    let created = with_host_reasons(client.create_container_vm(&request, &options).await)
        .context("the container VM was not created")?;
    crate::verbs::warnings::print(berth_model::container::label_warnings(&request.labels));
    get::print(&get::CONTAINER_VMS, &created, arguments.connection.output)
}
