//! `berth join`: adds this machine to a cell.
//!
//! The CA certificate is fetched over an unverified connection and compared with the digest in the
//! token. No secret is sent until the digest matches. The private key is generated locally and
//! never leaves the machine.

use super::configs::{Cell, DEFAULT, Options, Plan, RAFT};
use super::{API_PORT, Layout, init, systemd};
use crate::verbs::auth::secret::Secret;
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::config::Role;
use berth_cli_base::files::replace_file;
use berth_cli_base::progress;
use berth_client::view::{JoinRequest, JoinedView, MemberRole, ReplicaRequest};
use berth_client::{Client, Security, WriteOptions};
use berth_model::auth::token::JoinToken;
use berth_scheduler::secret_keys;
use berth_wire::pki;
use berth_wire::tls::{self, Identity, Pin, Tls, TlsFiles, Trust};
use std::path::{Path, PathBuf};

/// Add this machine to a cell as a host or a scheduler.
///
/// Checks the machine, requests a certificate, writes /etc/berth and starts the services. `berth
/// init` prints the full command. With --address instead of SCHEDULER, this only requests the
/// certificate.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth join 192.0.2.1 --token TOKEN\n  \
    berth join 192.0.2.1 --token TOKEN --datastore shared=/mnt/shared\n  \
    berth join 192.0.2.1 --scheduler --token TOKEN")]
pub struct Arguments {
    /// API address of a scheduler that accepts joins, as HOST or HOST:PORT (default port: 7101).
    #[arg(value_name = "SCHEDULER", required_unless_present = "address")]
    at: Option<String>,
    /// Join token from `berth init` or `berth token create --join`.
    #[arg(long, env = "BERTH_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Secret,
    /// Join as a scheduler instead of a host. The token must be a scheduler token.
    #[arg(long, conflicts_with_all = ["name", "cluster", "datastores", "watchdog", "set"])]
    scheduler: bool,
    #[command(flatten)]
    options: Options,
    /// Write the configuration without starting the services.
    #[arg(long)]
    no_start: bool,
    /// Continue even if a `berth doctor` check fails.
    #[arg(long)]
    ignore_checks: bool,
    #[command(flatten)]
    layout: Layout,
    /// Only request a certificate, from the scheduler at this HOST:PORT.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["at", "scheduler", "advertise", "name", "cluster", "datastores", "watchdog", "set", "port_base", "no_start", "ignore_checks", "root"])]
    address: Option<String>,
    /// With --address: directory for ca.pem, the certificate and its key.
    #[arg(long, value_name = "DIR", default_value = "/etc/berth", conflicts_with = "at")]
    directory: PathBuf,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let token: JoinToken = arguments.token.text().parse()?;
    if let Some(at) = &arguments.at {
        return set_up(&arguments, &with_port(at), &token).await;
    }
    let client = pinned_client(arguments.address.as_deref().unwrap_or_default(), &token).await?;
    let (identity, files, _) = request_certificate(&client, &token, &arguments.directory).await?;
    output::line(&format!(
        "this machine is {identity}; certificate and key are {} and {}",
        files.certificate.display(),
        files.key.display()
    ))
}

fn with_port(at: &str) -> String {
    match at.parse::<std::net::IpAddr>() {
        Ok(ip) => std::net::SocketAddr::new(ip, API_PORT).to_string(),
        Err(_) if at.contains(':') => at.to_owned(),
        Err(_) => format!("{at}:{API_PORT}"),
    }
}

async fn set_up(arguments: &Arguments, at: &str, token: &JoinToken) -> Result<()> {
    let (layout, api) = (&arguments.layout, format!("https://{at}"));
    layout.require_privileges()?;
    let config_file = layout.config(if arguments.scheduler { Role::Scheduler } else { Role::Node });
    // The join token may be single-use, so keep the scheduler's response in a file until the
    // services are running. An interrupted `berth join` can then resume from the file.
    let response_file = layout.etc().join(format!("joined-{}.json", token.credential.id()));
    let saved_response =
        std::fs::read(&response_file).ok().and_then(|it| serde_json::from_slice(&it).ok());
    ensure!(
        saved_response.is_some() || !config_file.exists(),
        "{} exists, so this machine has already joined; start it with `systemctl start \
         berth.target`, or replace a lost certificate with `berth join --address`",
        config_file.display()
    );
    if !arguments.no_start {
        systemd::require()?;
    }
    let client = pinned_client(at, token).await?;
    let ca = layout.etc().join("ca.pem");
    if let Ok(present) = std::fs::read(&ca) {
        let is_same = Trust::pinned(&present, Pin(token.authority)).is_ok();
        ensure!(is_same, "{} is from another cell; a machine can join only one", ca.display());
    }
    let plan = Plan::new(layout.clone(), arguments.options.clone())?;
    let planned = if arguments.scheduler {
        plan.scheduler(2, DEFAULT, Some(&api))?
    } else {
        plan.placeholder_host()?
    };
    init::prepare(&plan, &planned, arguments.ignore_checks).await?;

    let joined: JoinedView = match saved_response {
        Some(joined) => joined,
        None => request_certificate(&client, token, &layout.etc()).await?.2,
    };
    replace_file(&response_file, &serde_json::to_vec(&joined)?)?;
    let identity: Identity = joined.identity.parse()?;
    let files = plan.tls_files(&format!("{}-{}", identity.role, identity.id));
    let is_scheduler = identity.role == tls::Role::Scheduler;
    ensure!(
        is_scheduler == arguments.scheduler,
        "the token is for a {}; run this again {} --scheduler",
        identity.role,
        if is_scheduler { "with" } else { "without" }
    );
    let configs = match is_scheduler {
        true => {
            let cluster = joined.clusters.first().map_or(DEFAULT, String::as_str);
            plan.scheduler(identity.id.parse()?, cluster, Some(&api))?
        }
        false => plan.host(identity.id.parse()?, &cell(&plan, joined, &api)?)?,
    };
    plan.write(&configs)?;
    let key_file = layout.etc().join(secret_keys::FILE_NAME);
    if is_scheduler && !key_file.exists() {
        progress::line(&format!(
            "copy {} from another scheduler, with mode 0600; without it, containers with secrets \
             cannot start while this scheduler leads",
            key_file.display()
        ));
    }
    let roles: Vec<Role> = configs.iter().map(|(role, _)| *role).collect();
    let replica =
        ReplicaRequest { id: identity.id.parse().unwrap_or(0), address: plan.at(RAFT).to_string() };
    let add = format!("berth replica add {} {}", replica.id, replica.address);
    if arguments.no_start {
        init::print_commands(layout, &roles)?;
        return if is_scheduler {
            output::line(&format!("\nThen run as an admin: {add}"))
        } else {
            Ok(())
        };
    }
    systemd::start(layout, &roles)?;
    let client = Client::new(&[api], Some(&Tls::load(&files)?))?;
    if is_scheduler {
        let added = init::wait("the scheduler", Role::Scheduler, async || {
            add_replica(&client, &replica).await
        });
        added.await.with_context(|| format!("an admin can finish this with `{add}`"))?;
        progress::line(
            "a cell should have three or five schedulers; `berth replica list` shows them",
        );
        std::fs::remove_file(response_file)?;
        return output::line(&format!("this machine is scheduler {}", replica.id));
    }
    init::wait("the node", Role::Node, async || {
        // Use a drain status request to test whether the new host has registered with the cell: a
        // node's certificate may query its host only after registration.
        client.host_drain(&identity.id).await.map(drop).ok().context("it has not registered yet")
    })
    .await?;
    std::fs::remove_file(response_file)?;
    output::line(&format!("this machine is host {}", plan.name))
}

fn cell(plan: &Plan, joined: JoinedView, api: &str) -> Result<Cell> {
    ensure!(
        !joined.schedulers.is_empty(),
        "that scheduler is too old; upgrade it, or use --address"
    );
    let cluster = match (&plan.options.cluster, &joined.clusters[..]) {
        (Some(wanted), all) if all.contains(wanted) => wanted.clone(),
        (None, [only]) => only.clone(),
        (_, all) => bail!("choose a cluster with --cluster: {}", all.join(", ")),
    };
    let suits_kernel_driver = joined.kernel_driver_clusters.contains(&cluster);
    Ok(Cell { cluster, suits_kernel_driver, schedulers: joined.schedulers, api: api.to_owned() })
}

async fn add_replica(client: &Client, replica: &ReplicaRequest) -> Result<()> {
    let options = WriteOptions { wait_seconds: Some(10), ..WriteOptions::default() };
    let all = client.add_replica(replica, &options).await?.items;
    let role = all.iter().find(|member| member.id == replica.id).map(|member| member.role);
    ensure!(matches!(role, Some(MemberRole::Voter | MemberRole::Leader)), "it has not caught up");
    Ok(())
}

/// Creates a client for the scheduler at `address`. Fails unless the scheduler's CA matches the
/// digest in the token.
async fn pinned_client(address: &str, token: &JoinToken) -> Result<Client> {
    let servers = [format!("https://{address}")];
    let any_authority = Trust::accept_any_server().context("cannot set up TLS")?;
    let unverified = Client::with(&servers, Security::Authority(&any_authority))?;
    let pem = unverified.authority().await.context("cannot fetch the cell's CA certificate")?;
    let trust = Trust::pinned(pem.as_bytes(), Pin(token.authority))
        .with_context(|| format!("{address} is not trusted, so the token was not sent"))?;
    Ok(Client::with(&servers, Security::Authority(&trust))?)
}

async fn request_certificate(
    client: &Client,
    token: &JoinToken,
    directory: &Path,
) -> Result<(Identity, TlsFiles, JoinedView)> {
    // The join token may be single-use, so run every local step that can fail before the token is
    // sent to the scheduler.
    pki::prepare(directory)?;
    let (signing_request, key) = pki::request()?;
    let request = JoinRequest { token: token.credential.reveal(), signing_request };
    let (joined, keys) =
        client.join_with_keys(&request).await.context("this machine could not join the cell")?;
    let identity: Identity = joined.identity.parse().context("invalid identity issued")?;
    let stem = format!("{}-{}", identity.role, identity.id);
    let files =
        pki::store_credentials(directory, &stem, &joined.authorities, &joined.certificate, &key)?;
    // The token is spent, so a failure here must not end the join.
    let key_file = directory.join(secret_keys::FILE_NAME);
    if let Some(Err(error)) = keys.map(|keys| secret_keys::import(&key_file, &keys)) {
        progress::line(&format!("cannot write {}: {error}", key_file.display()));
    }
    Ok((identity, files, joined))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_address_defaults_to_api_port() {
        let addresses = ["s1", "s1:9", "192.0.2.1", "::1", "[::1]:9"];
        assert_eq!(
            addresses.map(with_port),
            ["s1:7101", "s1:9", "192.0.2.1:7101", "[::1]:7101", "[::1]:9"]
        );
    }
}
