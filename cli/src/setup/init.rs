//! `berth init`: creates a cell. This machine becomes its first scheduler and, by default, a host.
//!
//! All checks run before any change. The scheduler's configuration is written last. If that file
//! exists, `berth init` only starts the services, so an interrupted run can be repeated.

use super::configs::{API, Cell, DEFAULT, Files, NODES, Options, Plan};
use super::{
    Layout, START_TIMEOUT, assets, context, membership, root, run_preflight_checks, systemd,
};
use crate::daemon::founding::{self, Permit};
use crate::verbs::auth::sharing;
use crate::verbs::auth::token::JOIN_SECONDS;
use crate::verbs::output;
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::config::{self, NodeConfig, Role, SchedulerConfig};
use berth_cli_base::{clock, pages, progress};
use berth_client::view::{GrantView, TokenRequest, VolumeStoreRequest};
use berth_client::{Client, ListQuery, WriteOptions};
use berth_model::volume::DEFAULT_STORE;
use berth_model::{CellId, HostId};
use berth_node::options::HypervisorKind;
use berth_scheduler::secret_keys::{self, KeyFile};
use berth_wire::pki::{self, Authority};
use berth_wire::tls::{self, Identity};

/// Maximum number of hosts that can join with the printed token.
const HOSTS_PER_TOKEN: u32 = 100;
const LOST_HOSTS_MAX: usize = 10;
/// A longer wait prints its reason.
const QUIET_TIME: std::time::Duration = std::time::Duration::from_secs(10);

/// Create a cell on this machine.
///
/// Checks the machine, writes /etc/berth, starts the services, creates a Docker context for you,
/// and prints the `berth join` commands for other machines. On any scheduler of a cell, this
/// starts any stopped services and prints new join commands.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth init\n  \
    berth init --advertise 192.0.2.1 --datastore shared=/mnt/shared\n  \
    berth init --no-host")]
pub struct Arguments {
    /// Set up only a scheduler, and run no container VMs on this machine.
    #[arg(long, conflicts_with_all = ["datastores", "watchdog", "set"])]
    no_host: bool,
    #[command(flatten)]
    options: Options,
    /// DNS name that resolves to all schedulers. Their certificates and users' Docker contexts get it.
    #[arg(long, value_name = "NAME", value_parser = berth_cli_base::names::parse_dns_name)]
    dns_name: Option<String>,
    /// Create a cell with the CA that is in /etc/berth/pki already, and that no cell has used.
    #[arg(long)]
    unused_ca: bool,
    /// Write the configuration without starting the services.
    #[arg(long)]
    no_start: bool,
    /// Continue even if a `berth doctor` check fails.
    #[arg(long)]
    ignore_checks: bool,
    #[command(flatten)]
    layout: Layout,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let layout = &arguments.layout;
    layout.require_privileges()?;
    if !arguments.no_start {
        systemd::require()?;
    }
    let file = layout.config(Role::Scheduler);
    let exists = file.exists();
    if exists {
        ensure!(
            arguments.options == Options::default() && !arguments.no_host,
            "this machine already has a cell; edit the files in {}, or run `berth init` without \
             options to start it",
            layout.etc().display()
        );
    } else {
        create_cell(&arguments).await?;
    }
    let (scheduler, roles) = (root::scheduler(layout)?, layout.roles());
    founding::check(&file, &scheduler, Authority::load(&scheduler.authority_path())?.cell())?;
    let client = root::client(&scheduler)?;
    if !arguments.no_start {
        systemd::start(layout, &roles)?;
    } else if !exists
        || std::net::TcpStream::connect(context::reachable(scheduler.api.listen)).is_err()
    {
        context::for_operator(layout).await;
        print_commands(layout, &roles)?;
        let name = arguments.dns_name.map(|it| format!(" --dns-name {it}")).unwrap_or_default();
        return output::line(&format!(
            "\nThen run `berth init --no-start{name}`. It sets up volumes, and prints the `berth join` commands."
        ));
    }
    wait("the scheduler", Role::Scheduler, async || {
        Ok(client.endpoint(&scheduler.docker.endpoint).await.map(drop)?)
    })
    .await?;
    let mut store = VolumeStoreRequest { class: Some("*".to_owned()), ..Default::default() };
    if roles.contains(&Role::Node) {
        let node: NodeConfig = config::load(&layout.config(Role::Node), &[])?;
        membership::await_node(&node, &[]).await?;
        if let Some(first) =
            node.datastores.first().filter(|it| it.path != layout.state("datastore"))
        {
            store =
                VolumeStoreRequest { datastore: Some(first.name.clone()), ..Default::default() };
        }
    }
    if let Err(error) =
        create_default_volume_store(&client, &scheduler.docker.endpoint, &store).await
    {
        progress::line(&format!(
            "warning: volumes need a store; run `berth init` again: {error:#}"
        ));
    }
    // An existing scheduler gets the CA's key only at an admin's request.
    let is_new =
        client.replicas().await?.items.len() == 1 && client.signing().await?.shares_key.is_none();
    if is_new || arguments.dns_name.is_some() {
        sharing::share(&client, arguments.dns_name.clone()).await?;
    }
    context::for_operator(layout).await;
    print_join_commands(&client, &scheduler).await
}

async fn create_cell(arguments: &Arguments) -> Result<()> {
    let (plan, layout) =
        (Plan::new(arguments.layout.clone(), arguments.options.clone())?, &arguments.layout);
    let has_authority = layout.authority().join("ca.pem").exists();
    ensure!(
        has_authority || !layout.config(Role::Node).exists(),
        "this machine is already a host of a cell; use `berth join --scheduler` to add a scheduler"
    );
    let data = layout.state("scheduler");
    let cell_id = match has_authority {
        true => Authority::load(&layout.authority())?.cell().to_owned(),
        false => CellId::random(&mut rand::rng()).to_string(),
    };
    let is_new = !founding::has_log(&data)? && Permit::find(&data, &cell_id).is_none();
    ensure!(
        !(is_new && has_authority) || arguments.unused_ca,
        "{} has the CA of an existing cell, and `berth init` would create a second one.\n{}\n\
         If no cell has ever used this CA, pass --unused-ca.",
        layout.authority().display(),
        founding::ADVICE
    );
    // The cell of a restored log has its hosts already, and may have one with this machine's name.
    let is_restored = founding::has_log(&data)?;
    let replica = if is_restored { restored_replica(&plan, has_authority)? } else { 1 };
    let is_host = !arguments.no_host && !is_restored;
    let (id, cluster) =
        (HostId::random(&mut rand::rng()), plan.options.cluster.as_deref().unwrap_or(DEFAULT));
    let cell = Cell {
        cluster: cluster.to_owned(),
        schedulers: [("1".to_owned(), plan.at(NODES).to_string())].into(),
        api: format!("https://{}", plan.at(API)),
        suits_kernel_driver: true,
    };
    let mut files = if is_host { plan.host(id, &cell)? } else { Vec::new() };
    files.extend(plan.scheduler(replica, cluster, !is_restored)?);
    prepare(&plan, &files, arguments.ignore_checks).await?;
    if is_new {
        Permit::Create.grant(&data, &cell_id)?;
    }
    let authority = match has_authority {
        true => Authority::load(&layout.authority())?,
        false => Authority::create(&cell_id, &layout.authority())?,
    };
    let (ip, names) = (plan.ip, plan.names());
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let mut subjects = vec![(tls::Role::Scheduler, replica.to_string())];
    subjects.extend(is_host.then(|| (tls::Role::Node, id.to_string())));
    for (role, id) in subjects {
        let (certificate, key) =
            authority.issue(&Identity::new(authority.cell(), role, &id), &names)?;
        let stem = format!("{role}-{id}");
        pki::store_credentials(
            &layout.etc(),
            &stem,
            authority.certificate_pem(),
            &certificate,
            &key,
        )?;
    }
    let key_file = KeyFile::at(layout.etc().join(secret_keys::FILE_NAME));
    if !is_restored {
        key_file.create_if_missing().context("cannot create a key for secrets")?;
    } else if key_file.read().is_err() {
        progress::line(
            "warning: the cell's secrets are unusable until you restore /etc/berth/secret-keys",
        );
    }
    plan.write(&files)?;
    progress::line(&format!(
        "{} {} at {ip}; its files are in {}",
        if is_restored { "set up a scheduler of" } else { "created" },
        authority.cell(),
        layout.etc().display()
    ));
    if plan.ip.is_loopback() {
        progress::line("other machines cannot reach this address; use --advertise to set another");
    }
    Ok(())
}

fn restored_replica(plan: &Plan, has_authority: bool) -> Result<u64> {
    let (data, options) = (plan.layout.state("scheduler"), &plan.options);
    ensure!(
        has_authority,
        "{} has the log of a cell; restore that cell's CA to {}, or move the log away",
        data.display(),
        plan.layout.authority().display()
    );
    ensure!(
        options.datastores.is_empty() && options.set.is_empty() && options.watchdog.is_none(),
        "{} has the log of a cell, so this sets up only its scheduler; pass a host's options to \
         `berth join` afterwards",
        data.display()
    );
    berth_scheduler::backup::restore::replica_in(&data)
        .with_context(|| format!("cannot read {}", data.display()))
}

/// Runs the local setup steps that can fail: the checks, creating directories and installing the
/// guest assets.
pub(super) async fn prepare(plan: &Plan, files: &Files, ignore_checks: bool) -> Result<()> {
    let machine = plan.parse(files)?;
    run_preflight_checks(&machine, ignore_checks).await?;
    plan.layout.create_directories()?;
    let needs_assets = machine.node.is_some_and(|node| {
        node.hypervisor == HypervisorKind::Qemu
            && node.assets_directory == assets::directory(&plan.layout)
    });
    if needs_assets { assets::for_host(&plan.layout) } else { Ok(()) }
}

pub(super) fn print_commands(layout: &Layout, roles: &[Role]) -> Result<()> {
    let command =
        |role: &Role| format!("  berth {role} --config {}\n", layout.config(*role).display());
    output::text(&format!(
        "Run these commands under a service manager:\n\n{}",
        roles.iter().map(command).collect::<String>()
    ))
}

pub(super) async fn wait<T>(
    service_name: &str,
    role: Role,
    is_ready: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    progress::line(&format!("waiting for {service_name}"));
    let (began, shown) = (clock::now(), std::cell::Cell::new(String::new()));
    let show = |reason: &String| {
        if began.elapsed() > QUIET_TIME && shown.replace(reason.clone()) != *reason {
            progress::line(&format!("still waiting: {reason}"));
        }
    };
    let check_ready =
        || async { is_ready().await.map_err(|error| format!("{error:#}")).inspect_err(show) };
    clock::wait_until(START_TIMEOUT, check_ready).await.map_err(|reason| {
        anyhow!(
            "{service_name} is not ready: {reason}; see `journalctl -u berth-{role}` and `berth doctor`"
        )
    })
}

/// Does nothing if the endpoint has a store.
async fn create_default_volume_store(
    client: &Client,
    endpoint: &str,
    request: &VolumeStoreRequest,
) -> Result<()> {
    if client.volume_stores(endpoint, &ListQuery::default()).await?.items.is_empty() {
        client.set_volume_store(endpoint, DEFAULT_STORE, request, &WriteOptions::NONE).await?;
    }
    Ok(())
}

async fn print_join_commands(client: &Client, scheduler: &SchedulerConfig) -> Result<()> {
    const PREFIX: &str = "berth-init-";
    // Revoke the join tokens of an earlier `berth init`, because the new join tokens reuse their
    // names.
    let earlier = pages::all(async |query| client.tokens(&query).await).await?;
    for token in earlier.iter().filter(|token| token.name.starts_with(PREFIX)) {
        client.revoke_token(&token.id).await?;
    }
    let address = context::reachable(scheduler.api.listen);
    let command = async |name: &str, grant, flag: &str| {
        let (name, lifetime_seconds) = (format!("{PREFIX}{name}"), Some(JOIN_SECONDS));
        let request = TokenRequest { name, grant, endpoint: None, lifetime_seconds };
        let secret = client.create_token(&request).await?.secret;
        anyhow::Ok(format!("  berth join {address}{flag} --token {secret}\n"))
    };
    let hosts =
        command("hosts", GrantView::JoinNode { host: None, uses: HOSTS_PER_TOKEN }, "").await?;
    let state = match client.cell().await?.roll_call {
        Some(_) => {
            "The cell waits for the hosts that `berth get cell` lists. Run `berth host give-up` for \
            each lost one, and then this command again.\n\n"
        }
        None => "The scheduler is running; `berth status` shows the cell's health. ",
    };
    let mut text =
        format!("{state}To add a host, run this on it as root within an hour:\n\n{hosts}");
    let (replicas, mut numbers) =
        (client.replicas().await?.items, client.signing().await?.next_replica..);
    let down = replicas.iter().filter(|it| it.running == Some(false));
    let lost = down.map(|it| {
        (
            format!("\nIf scheduler {} is lost, run this on its replacement:\n\n", it.id),
            format!(" --replace={}", it.id),
        )
    });
    let missing = (replicas.len()..3).map(|count| {
        let title =
            "\nTo tolerate the loss of a scheduler, run each of these on a different machine:\n\n";
        (if count == replicas.len() { title } else { "" }.to_owned(), String::new())
    });
    for ((title, flag), replica) in lost.chain(missing).zip(&mut numbers) {
        text += &title;
        text += &command(
            &format!("scheduler-{replica}"),
            GrantView::JoinScheduler { replica },
            &format!(" --scheduler{flag}"),
        )
        .await?;
    }
    let all = pages::all(async |query| client.hosts(&query).await).await?;
    for host in all.iter().filter(|it| it.state != "connected").take(LOST_HOSTS_MAX) {
        text += &format!(
            "\nIf host {} is lost, run this on its replacement, with its other options:\n\n",
            host.name
        );
        let grant = GrantView::JoinNode { host: Some(host.id.clone()), uses: 1 };
        text += &command(&host.id, grant, &format!(" --replace --name {}", host.name)).await?;
    }
    text += "\nKeep a copy of /etc/berth/pki and /etc/berth/secret-keys outside the cell. A restore needs them.\n";
    output::text(&text)
}
