//! `berth join`: adds this machine to a cell.
//!
//! The CA certificate is fetched over an unverified connection and compared with the digest in the
//! token. No secret is sent until the digest matches. The private key is generated locally and
//! never leaves the machine.

use super::configs::{Cell, DEFAULT, Options, Plan, RAFT};
use super::{API_PORT, Layout, context, init, membership, root, systemd};
use crate::daemon::founding;
use crate::verbs::auth::secret::Secret;
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::config::{self, NodeConfig, Role};
use berth_cli_base::files::replace_file;
use berth_cli_base::{clock, progress};
use berth_client::view::{JoinCheckView, JoinRequest, JoinedView, MemberRole, ReplicaRequest};
use berth_client::{Client, Security, WriteOptions};
use berth_model::auth::token::JoinToken;
use berth_node_datastore::DatastoreOptions;
use berth_scheduler::secret_keys;
use berth_wire::pki;
use berth_wire::tls::{self, Identity, Pin, Tls, TlsFiles, Trust};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time that a new scheduler gets to fetch the CA's key.
const KEY_TIMEOUT: Duration = Duration::from_secs(30);
const REJOIN_ADVICE: &str = ". If this scheduler has lost its data, or the cell was restored on another \
    machine, stop it instead, move that file and its data directory away, and run this again";

/// Add this machine to a cell as a host or a scheduler.
///
/// Checks the machine, requests a certificate, writes /etc/berth and starts the services. `berth
/// init` prints the full command. With --address instead of SCHEDULER, this only requests the
/// certificate.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth join 192.0.2.1 --token TOKEN\n  \
    berth join 192.0.2.1 --token TOKEN --datastore shared=/mnt/shared\n  \
    berth join 192.0.2.1 --scheduler --token TOKEN\n  \
    berth join 192.0.2.1 --scheduler --replace=3 --token TOKEN")]
pub struct Arguments {
    /// API address of a scheduler, as HOST or HOST:PORT (default port: 7101).
    #[arg(value_name = "SCHEDULER", required_unless_present = "address")]
    at: Option<String>,
    /// Join token from `berth init` or `berth token create --join`.
    #[arg(long, env = "BERTH_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Secret,
    /// Join as a scheduler instead of a host. The token must be a scheduler token.
    #[arg(long, conflicts_with_all = ["name", "cluster", "datastores", "watchdog", "set"])]
    scheduler: bool,
    /// Take the place of a lost machine: of the host with this name, or of this scheduler [default: the scheduler
    /// that had this address].
    #[arg(long, value_name = "REPLICA", require_equals = true, conflicts_with = "address")]
    replace: Option<Option<u64>>,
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
    let (identity, files, _) =
        request_certificate(&client, &token, &arguments.directory, None).await?;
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
         berth.target`, or replace a lost certificate with `berth join --address`{}",
        config_file.display(),
        if arguments.scheduler { REJOIN_ADVICE } else { "" }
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
    let mut plan = Plan::new(layout.clone(), arguments.options.clone())?;
    let own_client = |joined: &JoinedView, plan: &Plan| {
        let Identity { role, id, .. } = joined.identity.parse()?;
        anyhow::Ok(Client::new(
            std::slice::from_ref(&api),
            Some(&Tls::load(&plan.tls_files(&format!("{role}-{id}")))?),
        )?)
    };
    let name = Some(plan.name.as_str()).filter(|_| !arguments.scheduler);
    let known = match &saved_response {
        Some(joined) => membership::ask(&own_client(joined, &plan)?, None, name).await,
        None => membership::ask(&client, Some(token.credential.reveal()), name).await,
    };
    let known = known.context("this machine could not join the cell")?;
    let replaced = match &known {
        Some(known) => check(arguments, &mut plan, known, saved_response.is_some())
            .context("nothing was changed")?,
        None if arguments.replace.is_some() => {
            bail!("--replace needs a newer scheduler; finish the upgrade")
        }
        None => None,
    };
    let known = known.unwrap_or_default();
    let planned = if arguments.scheduler {
        plan.scheduler(2, DEFAULT, false)?
    } else {
        plan.placeholder_host()?
    };
    let roles: Vec<Role> = planned.iter().map(|(role, _)| *role).collect();
    // The services of an earlier attempt hold the ports. After `--no-start`, they have no units yet.
    let has_stopped =
        config_file.exists() && !arguments.no_start && systemd::control(&["stop"], &roles).is_ok();
    if let Err(error) = init::prepare(&plan, &planned, arguments.ignore_checks).await {
        if has_stopped {
            systemd::start(layout, &roles)?;
        }
        return Err(error);
    }

    let lost_host = arguments.replace.filter(|_| !arguments.scheduler).map(|_| plan.name.as_str());
    let joined: JoinedView = match saved_response {
        Some(joined) => joined,
        None => request_certificate(&client, token, &layout.etc(), lost_host).await?.2,
    };
    replace_file(&response_file, &serde_json::to_vec(&joined)?)?;
    let (identity, client): (Identity, _) = (joined.identity.parse()?, own_client(&joined, &plan)?);
    check_role(arguments, identity.role == tls::Role::Scheduler)?;
    let outcome = if arguments.scheduler {
        let (id, cluster) =
            (identity.id.parse()?, joined.clusters.first().map_or(DEFAULT, String::as_str));
        plan.write(&plan.scheduler(id, cluster, false)?)?;
        start_scheduler(
            arguments,
            &client,
            ReplicaRequest { id, address: plan.at(RAFT).to_string() },
            replaced,
        )
        .await?;
        format!("scheduler {id}")
    } else {
        plan.write(&plan.host(identity.id.parse()?, &cell(&plan, joined, &api)?)?)?;
        start_host(arguments, &roles, &known).await?;
        format!("host {}", plan.name)
    };
    if arguments.no_start {
        return Ok(());
    }
    std::fs::remove_file(response_file)?;
    output::line(&format!("this machine is {outcome}"))
}

fn check_role(arguments: &Arguments, is_scheduler: bool) -> Result<()> {
    let (role, flag) = if is_scheduler { ("scheduler", "with") } else { ("node", "without") };
    ensure!(
        is_scheduler == arguments.scheduler,
        "the token is for a {role}; run this again {flag} --scheduler"
    );
    Ok(())
}

/// Checks the plan against the cell, and completes it. Returns the replica to replace.
fn check(
    arguments: &Arguments,
    plan: &mut Plan,
    cell: &JoinCheckView,
    is_resumed: bool,
) -> Result<Option<u64>> {
    check_role(arguments, cell.replica.is_some())?;
    if !arguments.scheduler {
        return check_host(arguments, plan, cell).map(|()| None);
    }
    if let Some(own) = cell.replicas.iter().find(|it| Some(it.id) == cell.replica) {
        ensure!(
            is_resumed,
            "the cell has a scheduler {}; `berth init` on a scheduler prints a new token",
            own.id
        );
        ensure!(
            own.address == plan.at(RAFT).to_string(),
            "this scheduler has begun to join at {}; run `berth replica remove {}` first",
            own.address,
            own.id
        );
        return Ok(own.replaces);
    }
    let (data, address) = (plan.layout.state("scheduler"), plan.at(RAFT).to_string());
    ensure!(
        is_resumed || !founding::has_log(&data)?,
        "{} has the log of an earlier scheduler; move it away",
        data.display()
    );
    let here = cell.replicas.iter().find(|it| it.address == address).map(|it| it.id);
    let old = arguments.replace.and_then(|named| named.or(here));
    if let Some(id) = here.filter(|id| Some(*id) != old) {
        bail!("scheduler {id} has the address {address}; if it is lost, pass --replace={id}");
    }
    ensure!(
        arguments.replace.is_none() || cell.replicas.iter().any(|it| Some(it.id) == old),
        "pass --replace=NUMBER with a scheduler that `berth replica list` shows"
    );
    let is_running = cell.replicas.iter().any(|it| Some(it.id) == old && it.running != Some(false));
    ensure!(
        !is_running,
        "that scheduler is running; stop it first, or join without --replace and then remove it"
    );
    Ok(old)
}

fn check_host(arguments: &Arguments, plan: &mut Plan, cell: &JoinCheckView) -> Result<()> {
    ensure!(
        arguments.replace.flatten().is_none(),
        "a host replaces the host of its --name; pass --replace without a number"
    );
    ensure!(
        arguments.replace.is_none() || cell.host.is_some(),
        "the cell has no host {} to replace; pass its --name",
        plan.name
    );
    if let Some(host) = &cell.host {
        ensure!(
            host.is_own,
            "the cell has a host {}; choose another --name. If that host is lost, `berth init` on a scheduler \
             prints a command with --replace and a token for it",
            plan.name
        );
        plan.options.cluster.get_or_insert_with(|| host.cluster.clone());
    }
    choose_cluster(plan, &cell.clusters)?;
    let fits = |name: &String, path: &PathBuf| {
        membership::check_datastore(
            cell,
            &DatastoreOptions { name: name.clone(), path: path.clone(), ..Default::default() },
        )
    };
    if plan.options.datastores.is_empty() {
        let (usual, path) = (plan.local_datastore.clone(), plan.layout.state("datastore"));
        if let Err(error) = fits(&usual, &path) {
            plan.local_datastore = (2..100)
                .map(|n| format!("{usual}-{n}"))
                .find(|it| fits(it, &path).is_ok())
                .ok_or(error)?;
            progress::line(&format!(
                "the local datastore is named {}; if {usual} is lost, run `berth datastore forget {usual}`",
                plan.local_datastore
            ));
        }
    }
    for error in plan.options.datastores.iter().filter_map(|(name, path)| fits(name, path).err()) {
        ensure!(arguments.ignore_checks, error);
        progress::line(&format!("warning: {error}"));
    }
    for name in cell.host.iter().flat_map(|it| &it.datastores) {
        if plan.datastores().iter().all(|(it, _)| it != name) {
            progress::line(&format!(
                "the old host also had datastore {name}; see `berth datastore add`"
            ));
        }
    }
    Ok(())
}

async fn start_host(arguments: &Arguments, roles: &[Role], cell: &JoinCheckView) -> Result<()> {
    let layout = &arguments.layout;
    let node: NodeConfig = config::load(&layout.config(Role::Node), &[])?;
    for it in node
        .datastores
        .iter()
        .filter(|it| cell.datastores.contains_key(&it.name) && it.path.exists())
    {
        berth_node_datastore::expect_existing(it, &node.state_directory)?;
    }
    if arguments.no_start {
        return init::print_commands(layout, roles);
    }
    systemd::start(layout, roles)?;
    membership::await_node(&node, &[])
        .await
        .context("correct this, and run the command again with the same token")
}

async fn start_scheduler(
    arguments: &Arguments,
    client: &Client,
    replica: ReplicaRequest,
    replaced: Option<u64>,
) -> Result<()> {
    let layout = &arguments.layout;
    let key_file = layout.etc().join(secret_keys::FILE_NAME);
    if !key_file.exists() {
        progress::line(&format!(
            "copy {} from another scheduler, with mode 0600; without it, containers with secrets \
             cannot start while this scheduler leads",
            key_file.display()
        ));
    }
    let verb = replaced.map_or_else(|| "add".to_owned(), |old| format!("replace {old}"));
    let command = format!("berth replica {verb} {} {}", replica.id, replica.address);
    if arguments.no_start {
        init::print_commands(layout, &[Role::Scheduler])?;
        return output::line(&format!("\nThen run as an admin: {command}"));
    }
    systemd::start(layout, &[Role::Scheduler])?;
    add_replica(client, &replica, replaced)
        .await
        .with_context(|| format!("an admin can finish this with `{command}`"))?;
    if let Some(old) = replaced {
        progress::line(&format!(
            "revoke the old certificate with `berth ca revoke --role scheduler --id {old}`"
        ));
    }
    let has_key = || async { root::scheduler(layout).map_err(|it| it.to_string()) };
    let is_shared = client.signing().await.is_ok_and(|it| it.shares_key == Some(true));
    match clock::wait_until(if is_shared { KEY_TIMEOUT } else { Duration::ZERO }, has_key).await {
        Ok(_) => context::for_operator(layout).await,
        Err(reason) => progress::line(&format!("warning: {reason}")),
    }
    progress::line("a cell should have three or five schedulers; `berth replica list` shows them");
    Ok(())
}

fn choose_cluster(plan: &Plan, all: &[String]) -> Result<String> {
    match (&plan.options.cluster, all) {
        (Some(wanted), all) if all.contains(wanted) => Ok(wanted.clone()),
        (None, [only]) => Ok(only.clone()),
        (_, all) => bail!("choose a cluster with --cluster: {}", all.join(", ")),
    }
}

fn cell(plan: &Plan, joined: JoinedView, api: &str) -> Result<Cell> {
    ensure!(
        !joined.schedulers.is_empty(),
        "that scheduler is too old; upgrade it, or use --address"
    );
    let cluster = choose_cluster(plan, &joined.clusters)?;
    let suits_kernel_driver = joined.kernel_driver_clusters.contains(&cluster);
    Ok(Cell { cluster, suits_kernel_driver, schedulers: joined.schedulers, api: api.to_owned() })
}

async fn add_replica(
    client: &Client,
    replica: &ReplicaRequest,
    replaced: Option<u64>,
) -> Result<()> {
    let options = WriteOptions { wait_seconds: Some(10), ..WriteOptions::default() };
    init::wait("the scheduler", Role::Scheduler, async || {
        let all = match replaced {
            Some(old) => client.replace_replica(old, replica, &options).await?.items,
            None => client.add_replica(replica, &options).await?.items,
        };
        let role = all.iter().find(|member| member.id == replica.id).map(|member| member.role);
        let is_done = matches!(role, Some(MemberRole::Voter | MemberRole::Leader))
            && all.iter().all(|it| Some(it.id) != replaced);
        ensure!(
            is_done,
            "it has not caught up; the other schedulers must reach {}",
            replica.address
        );
        Ok(())
    })
    .await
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
    replaced: Option<&str>,
) -> Result<(Identity, TlsFiles, JoinedView)> {
    // The join token may be single-use, so run every local step that can fail before the token is
    // sent to the scheduler.
    pki::prepare(directory)?;
    let (signing_request, key) = pki::request()?;
    let request = JoinRequest { token: token.credential.reveal(), signing_request };
    let (joined, keys) = client
        .join_replacing(&request, replaced)
        .await
        .context("this machine could not join the cell")?;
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
