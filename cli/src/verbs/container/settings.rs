//! The flags of `berth run` for mounts, networks, restarts and health checks.

use super::syntax::{Ports, parse_milliseconds, parse_mount, parse_ports, parse_restart};
use anyhow::{Result, bail, ensure};
use berth_client::view::{
    ContainerVmOptions, ContainerVmRequest, HealthCheckRequest, MountRequest, NetworkAttachment,
    NetworkKind, RestartKind, RestartRequest,
};

#[derive(Clone, Debug, clap::Args)]
pub struct SettingsArguments {
    /// Mount a volume (`name:/path`), pushed files (`/source:/path`) or an anonymous volume
    /// (`/path`). Append `:ro` for read-only. A missing volume is created (repeatable).
    #[arg(long, short, value_name = "MOUNT", value_parser = parse_mount)]
    volume: Vec<MountRequest>,
    /// Publish a port, such as 80, 8080:80 or 127.0.0.1:5353:53/udp (repeatable).
    #[arg(long, short, value_name = "PORTS", value_parser = parse_ports)]
    publish: Vec<Ports>,
    /// Publish every exposed port on a free host port.
    #[arg(long, short = 'P')]
    publish_all: bool,
    /// Network of the endpoint to attach to, or `none` (repeatable) [default: outbound connections
    /// and published ports only].
    #[arg(long)]
    network: Vec<String>,
    /// Restart policy: no, always, unless-stopped, on-failure or on-failure:COUNT.
    #[arg(long, value_name = "POLICY", value_parser = parse_restart)]
    restart: Option<RestartRequest>,
    /// Program to run instead of the image's entrypoint.
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Shell command that checks the container's health.
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between health checks.
    #[arg(long, value_name = "DURATION", value_parser = parse_milliseconds)]
    health_interval: Option<u64>,
    /// Time limit of one health check.
    #[arg(long, value_name = "DURATION", value_parser = parse_milliseconds)]
    health_timeout: Option<u64>,
    /// Time after a start during which failed health checks are ignored.
    #[arg(long, value_name = "DURATION", value_parser = parse_milliseconds)]
    health_start_period: Option<u64>,
    /// Time between health checks during the start period.
    #[arg(long, value_name = "DURATION", value_parser = parse_milliseconds)]
    health_start_interval: Option<u64>,
    /// Number of consecutive failed checks after which the container is unhealthy.
    #[arg(long, value_name = "COUNT")]
    health_retries: Option<u32>,
    /// Disable the image's health check.
    #[arg(long)]
    no_healthcheck: bool,
}

impl SettingsArguments {
    /// Adds these settings to `base`. Fails if flags contradict each other.
    pub fn request(self, base: ContainerVmRequest) -> Result<ContainerVmOptions> {
        let restarts = self.restart.as_ref().is_some_and(|it| it.policy != RestartKind::No);
        ensure!(!(restarts && base.auto_remove), "--rm conflicts with --restart; omit one");
        let mut request = ContainerVmOptions::from(base);
        request.health_check = self.health_check()?;
        request.base.entrypoint =
            self.entrypoint.map(|it| if it.is_empty() { Vec::new() } else { vec![it] });
        request.mounts = self.volume;
        request.ports = self.publish.into_iter().flat_map(|ports| ports.0).collect();
        request.publish_all = self.publish_all;
        request.restart = self.restart;
        if self.network == ["none"] {
            request.base.network = Some(NetworkKind::None);
        } else {
            request.networks = self.network.into_iter().map(attachment).collect::<Result<_>>()?;
        }
        Ok(request)
    }

    fn health_check(&self) -> Result<Option<HealthCheckRequest>> {
        let mut check = HealthCheckRequest::default();
        if let Some(command) = &self.health_cmd {
            check.command = vec!["/bin/sh".to_owned(), "-c".to_owned(), command.clone()];
        }
        // As in Docker, 0 selects the default.
        let positive = |milliseconds: Option<u64>| milliseconds.filter(|it| *it > 0);
        check.interval_ms = positive(self.health_interval);
        check.timeout_ms = positive(self.health_timeout);
        check.start_period_ms = positive(self.health_start_period);
        check.start_interval_ms = positive(self.health_start_interval);
        check.retries = self.health_retries.filter(|it| *it > 0);
        let is_set = check != HealthCheckRequest::default();
        if is_set && self.no_healthcheck {
            bail!("--no-healthcheck conflicts with the --health flags; omit one");
        }
        check.disabled = self.no_healthcheck;
        Ok((is_set || check.disabled).then_some(check))
    }
}

fn attachment(network: String) -> Result<NetworkAttachment> {
    ensure!(network != "none", "--network none conflicts with other networks; omit one");
    ensure!(network != "host", "a VM cannot use --network host; publish ports with -p");
    ensure!(
        !network.starts_with("container:"),
        "VMs cannot share a network stack; attach both to one network, or use `berth pod`"
    );
    let mut attachment = NetworkAttachment::default();
    attachment.network = network;
    Ok(attachment)
}
