//! `berth run`: pulls an image, starts a container VM and follows its output.
//!
//! In the foreground, `--rm` deletes the container VM from the client. The cell's automatic removal
//! could delete the output and the exit code before they are read.

use super::create::ContainerArguments;
use super::logs::{Printer, is_broken_pipe};
use super::pull::PullArguments;
use super::settings::SettingsArguments;
use super::syntax::{inherit_variable, split_command};
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{default_endpoint, warnings};
use anyhow::{Context, Result, anyhow, bail};
use berth_cli_base::progress;
use berth_client::view::{ContainerVmOptions, NewVolumeRequest, StateView, StopRequest};
use berth_client::{Client, ClientError, WriteOptions};
use std::cell::Cell;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The exit codes that a shell reports for SIGINT and SIGPIPE.
const INTERRUPTED: i32 = 130;
const BROKEN_PIPE: i32 = 141;

/// Run a container VM, and pull its image if necessary.
///
/// Prints the container's output and exits with its exit code. Ctrl-C stops the container, and a
/// second Ctrl-C kills it. For input or a terminal, use --detach and then `berth exec -it`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "berth run [OPTIONS] <IMAGE> [COMMAND]...")]
#[command(after_help = "Examples:\n  \
    berth run --rm busybox uname -r\n  \
    berth run -d --name web -p 8080:80 -v site:/usr/share/nginx/html --restart always nginx")]
pub struct Arguments {
    /// Reference or ID of the image, then the command [default: the image's command]. Options must
    /// precede the image.
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    words: Vec<String>,
    /// Print the container VM's ID once it runs, instead of following its output.
    #[arg(long, short)]
    detach: bool,
    /// Endpoint that owns the container VM [default: a tenant's own, else the only endpoint, else
    /// `default`].
    #[arg(long)]
    endpoint: Option<String>,
    #[command(flatten)]
    settings: SettingsArguments,
    #[command(flatten)]
    pull: PullArguments,
    #[command(flatten)]
    container: ContainerArguments,
    #[command(flatten)]
    connection: Connection,
}

/// Returns the exit code of the command.
pub async fn run(arguments: Arguments) -> Result<i32> {
    let (image, command) = split_command(arguments.words);
    let mut base = arguments.container.request(image, command);
    base.environment = base.environment.into_iter().map(inherit_variable).collect();
    let mut request = arguments.settings.request(base)?;
    let client = arguments.connection.client()?;
    let endpoint = match arguments.endpoint {
        Some(endpoint) => endpoint,
        None => default_endpoint::find(&client).await?,
    };
    arguments.pull.pull(&client, &endpoint, &request.base.image).await?;
    create_volumes(&client, &endpoint, &request).await?;
    warnings::print(berth_model::container::label_warnings(&request.base.labels));
    request.base.endpoint = Some(endpoint);
    if !arguments.detach {
        return run_in_foreground(&client, request).await;
    }
    request.base.start = true;
    let created = client.create_container_vm_with(&request, &WriteOptions::waiting()).await;
    let created = with_host_reasons(created).context("the container VM was not started")?;
    match arguments.connection.output {
        Format::Table => output::line(&created.id)?,
        format @ (Format::Json | Format::Yaml) => output::structured(format, &created)?,
    }
    Ok(0)
}

/// Creates the named volumes that `request` mounts, unless they exist.
async fn create_volumes(
    client: &Client,
    endpoint: &str,
    request: &ContainerVmOptions,
) -> Result<()> {
    let volumes = request.mounts.iter().filter(|mount| mount.kind.is_none());
    for name in volumes.filter_map(|mount| mount.source.as_ref()) {
        if client.volume(&format!("{endpoint}/{name}")).await.is_ok_and(|it| it.name == *name) {
            continue;
        }
        let mut volume = NewVolumeRequest::default();
        volume.name.clone_from(name);
        if let Some(cluster) = &request.base.demand.cluster {
            volume.labels.insert("berth.cluster".to_owned(), cluster.clone());
        }
        match client.create_volume(endpoint, &volume, &WriteOptions::NONE).await {
            Ok(_) => {}
            Err(error) if error.problem().is_some_and(|it| it.code == "name-taken") => {}
            Err(error) => return Err(error).context(format!("volume `{name}` was not created")),
        }
    }
    Ok(())
}

async fn run_in_foreground(client: &Client, mut request: ContainerVmOptions) -> Result<i32> {
    let is_temporary = std::mem::take(&mut request.base.auto_remove);
    let waiting = WriteOptions::waiting();
    let mut interrupts = Interrupts::listen()?;
    let created = with_host_reasons(client.create_container_vm_with(&request, &waiting).await);
    let created = created.context("the container VM was not created")?;
    let (id, name) = (created.id.as_str(), created.name.as_str());
    let failure = tokio::select! {
        biased;
        () = interrupts.next() => Some(INTERRUPTED),
        failure = start(client, id) => failure,
    };
    // The API also deletes a new container VM whose start fails, so that its name can be reused.
    if let Some(code) = failure {
        return delete(client, id, name).await.map(|()| code);
    }
    let outcome = tokio::select! {
        outcome = follow_to_exit(client, id) => outcome,
        () = stop_on_interrupts(client, id, &mut interrupts) => Err(anyhow!("interrupted")),
    };
    let code = match outcome {
        Err(error) if is_broken_pipe(&error) => {
            let stopped = client.stop_container_vm(id, &StopRequest::default(), &waiting).await;
            stopped.with_context(|| format!("`{name}` was not stopped"))?;
            BROKEN_PIPE
        }
        Err(error)
            if error
                .downcast_ref()
                .and_then(ClientError::problem)
                .is_some_and(|it| it.status == 404) =>
        {
            bail!("`{name}` was deleted")
        }
        outcome => {
            outcome.with_context(|| format!("stopped following `{name}`, which may still run"))?
        }
    };
    if is_temporary {
        // Keep the container's exit code if the deletion fails.
        warnings::print(delete(client, id, name).await.err().map(|error| format!("{error:#}")));
    }
    Ok(code)
}

/// Starts the container VM. On failure, prints the reason and returns an exit code, such as 127 for
/// a missing program.
async fn start(client: &Client, id: &str) -> Option<i32> {
    let is_repeat = Cell::new(false);
    let request = async || {
        // A request that lost its response may have started the container VM, which may even have exited.
        if is_repeat.replace(true) && client.container_vm(id).await?.state != StateView::Created {
            return Ok(());
        }
        client.start_container_vm(id, &WriteOptions::waiting()).await.map(drop)
    };
    let started = retry_unavailable(None, request).await;
    let error = with_host_reasons(started).err()?;
    progress::line(&format!("berth: the container VM was not started: {error:#}"));
    match client.container_vm(id).await.map(|vm| vm.state) {
        Ok(StateView::Exited { exit_code, .. }) if exit_code != 0 => Some(exit_code),
        Ok(_) | Err(_) => Some(1),
    }
}

/// Prints the output until the container has exited, and returns its exit code. Continues with the
/// next run after a failover.
async fn follow_to_exit(client: &Client, id: &str) -> Result<i32> {
    let mut printer = Printer::after_start();
    let mut followed_epoch = None;
    loop {
        let vm = retry_unavailable(None, async || client.container_vm(id).await).await?;
        let has_run = matches!(vm.state, StateView::Running { .. } | StateView::Exited { .. });
        if has_run && followed_epoch != Some(vm.epoch) {
            printer.follow(client, id).await?;
            followed_epoch = Some(vm.epoch);
            continue;
        }
        match vm.state {
            StateView::Exited { exit_code, oom_killed, error, .. } => {
                warnings::print(oom_killed.then(|| "the container ran out of memory".to_owned()));
                warnings::print((!error.is_empty()).then_some(error));
                return Ok(exit_code);
            }
            StateView::Created => bail!("the start was cancelled"),
            StateView::Removing => bail!("the container VM was deleted"),
            StateView::Pending { .. }
            | StateView::Waiting { .. }
            | StateView::Starting { .. }
            | StateView::Running { .. } => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Stops the container at the first interrupt, kills it at the second, and returns at the third.
async fn stop_on_interrupts(client: &Client, id: &str, interrupts: &mut Interrupts) {
    interrupts.next().await;
    for grace_seconds in [None, Some(0)] {
        let stop = async {
            let request = StopRequest { signal: None, grace_seconds };
            let stopped = client.stop_container_vm(id, &request, &WriteOptions::NONE).await;
            warnings::print(stopped.err().map(|error| format!("the stop failed: {error}")));
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = stop => {}
            () = interrupts.next() => {}
        }
    }
}

async fn delete(client: &Client, id: &str, name: &str) -> Result<()> {
    let options = WriteOptions { force: true, ..WriteOptions::waiting() };
    let deleted = client.delete_container_vm_and_volumes(id, &options).await;
    deleted.with_context(|| format!("`{name}` was not deleted"))
}

/// SIGINT and SIGTERM.
struct Interrupts(Signal, Signal);

impl Interrupts {
    fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self(listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?))
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        run: Arguments,
    }

    fn request(line: &str) -> Result<ContainerVmOptions> {
        let arguments = Line::try_parse_from(format!("run {line}").split(' '))?.run;
        let (image, command) = split_command(arguments.words);
        arguments.settings.request(arguments.container.request(image, command))
    }

    #[test]
    fn flags_after_image_belong_to_command() {
        let parsed = request("--entrypoint ls --health-interval 500ms busybox -l -v").unwrap();
        assert_eq!(parsed.base.entrypoint.unwrap(), ["ls"]);
        assert_eq!(parsed.base.command, ["-l", "-v"]);
        assert_eq!(parsed.health_check.unwrap().interval_ms, Some(500));
        assert_eq!(request("busybox -- ls").unwrap().base.command, ["ls"]);
    }

    #[test]
    fn unsupported_and_conflicting_flags_are_refused() {
        for (line, reason) in [
            ("--rm --restart always busybox", "--rm conflicts with --restart"),
            ("--no-healthcheck --health-cmd true busybox", "--no-healthcheck conflicts"),
            ("--network none --network back busybox", "--network none conflicts"),
            ("--network host busybox", "publish ports with -p"),
            ("--network container:web busybox", "berth pod"),
            ("--registry-password-stdin busybox", "--registry-user"),
            ("--registry-password secret busybox", "unexpected argument"),
            ("-it busybox", "unexpected argument"),
        ] {
            let error = request(line).unwrap_err().to_string();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
