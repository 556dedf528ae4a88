//! `berth init`: creates a cell. This machine becomes its first scheduler and, by default, a host.
//!
//! All checks run before any change. The scheduler's configuration is written last. If that file
//! exists, `berth init` only starts the services, so an interrupted run can be repeated.

use super::configs::{API, Cell, DEFAULT, Files, NODES, Options, Plan};
use super::{Layout, START_TIMEOUT, assets, context, run_preflight_checks, systemd};
use crate::daemon::founding::{self, Permit};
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
use berth_wire::tls::{self, Identity, Tls};

/// Maximum number of hosts that can join with the printed token.
const HOSTS_PER_TOKEN: u32 = 100;

/// Create a cell on this machine.
///
/// Checks the machine, writes /etc/berth, starts the services, creates a Docker context for you,
/// and prints the `berth join` commands for other machines. If the machine already has a cell, this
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
    if file.exists() {
        ensure!(
            arguments.options == Options::default() && !arguments.no_host,
            "this machine already has a cell; edit the files in {}, or run `berth init` without \
             options to start it",
            layout.etc().display()
        );
    } else {
        create_cell(&arguments).await?;
    }
    let scheduler: SchedulerConfig = config::load(&file, &[])?;
    let join =
        scheduler.join.as_ref().context("this scheduler has no CA; run this on the first one")?;
    founding::check(&file, &scheduler, Authority::load(&join.authority)?.cell())?;
    let all = [Role::Scheduler, Role::Keeper, Role::Switch, Role::Node].into_iter();
    let roles: Vec<Role> = all.filter(|role| layout.config(*role).exists()).collect();
    if arguments.no_start {
        context::for_operator(layout);
        return print_commands(layout, &roles);
    }
    systemd::start(layout, &roles)?;
    let client = admin_client(&scheduler)?;
    wait("the scheduler", Role::Scheduler, async || Ok(client.cell().await.map(drop)?)).await?;
    if roles.contains(&Role::Node) {
        let node: NodeConfig = config::load(&layout.config(Role::Node), &[])?;
        wait("the node", Role::Node, async || {
            create_default_volume_store(&client, &node, &scheduler).await
        })
        .await?;
    }
    context::for_operator(layout);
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
    let (id, cluster) =
        (HostId::random(&mut rand::rng()), plan.options.cluster.as_deref().unwrap_or(DEFAULT));
    let cell = Cell {
        cluster: cluster.to_owned(),
        schedulers: [("1".to_owned(), plan.at(NODES).to_string())].into(),
        api: format!("https://{}", plan.at(API)),
        suits_kernel_driver: true,
    };
    let mut files = if arguments.no_host { Vec::new() } else { plan.host(id, &cell)? };
    files.extend(plan.scheduler(1, cluster, None)?);
    prepare(&plan, &files, arguments.ignore_checks).await?;
    if is_new {
        Permit::Create.grant(&data, &cell_id)?;
    }
    let authority = match has_authority {
        true => Authority::load(&layout.authority())?,
        false => Authority::create(&cell_id, &layout.authority())?,
    };
    let (ip, uname) = (plan.ip.to_string(), rustix::system::uname());
    let mut names = vec![ip.as_str(), plan.options.advertise.as_deref().unwrap_or(&ip)];
    names.extend(uname.nodename().to_str().ok().filter(|name| name.is_ascii() && !name.is_empty()));
    names.dedup();
    let mut subjects = vec![(tls::Role::Scheduler, "1".to_owned())];
    subjects.extend((!arguments.no_host).then(|| (tls::Role::Node, id.to_string())));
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
    key_file.create_if_missing().context("cannot create a key for secrets")?;
    plan.write(&files)?;
    progress::line(&format!(
        "created {} at {ip}; its files are in {}",
        authority.cell(),
        layout.etc().display()
    ));
    if plan.ip.is_loopback() {
        progress::line("other machines cannot reach this address; use --advertise to set another");
    }
    Ok(())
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

/// Creates an admin client with a one-day certificate, whose files are deleted once loaded.
fn admin_client(scheduler: &SchedulerConfig) -> Result<Client> {
    let directory = &scheduler.join.as_ref().context("this scheduler has no CA")?.authority;
    let authority = Authority::load(directory)?.issuing_for(1);
    let identity = Identity::new(authority.cell(), tls::Role::Client, "berth-init");
    let files = authority.issue_files(&identity, &[], directory, "berth-init")?;
    let loaded = Tls::load(&files);
    [files.certificate, files.key].iter().try_for_each(std::fs::remove_file)?;
    Ok(Client::new(
        &[format!("https://{}", context::reachable(scheduler.api.listen))],
        Some(&loaded?),
    )?)
}

pub(super) async fn wait(
    service_name: &str,
    role: Role,
    is_ready: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    progress::line(&format!("waiting for {service_name}"));
    let check_ready = || async { is_ready().await.map_err(|error| format!("{error:#}")) };
    clock::wait_until(START_TIMEOUT, check_ready).await.map_err(|reason| {
        anyhow!(
            "{service_name} is not ready: {reason}; see `journalctl -u berth-{role}` and `berth doctor`"
        )
    })
}

/// Creates the endpoint's default volume store on the host's first datastore, unless the endpoint
/// has a store. Fails until the host is connected.
async fn create_default_volume_store(
    client: &Client,
    node: &NodeConfig,
    scheduler: &SchedulerConfig,
) -> Result<()> {
    let host = client.host(&node.host_id.to_string()).await?;
    ensure!(host.state == "connected", "its host is {}", host.state);
    let endpoint = &scheduler.docker.endpoint;
    let stores = client.volume_stores(endpoint, &ListQuery::default()).await?;
    if let Some(first) = node.datastores.first().filter(|_| stores.items.is_empty()) {
        let request =
            VolumeStoreRequest { datastore: Some(first.name.clone()), ..Default::default() };
        client.set_volume_store(endpoint, DEFAULT_STORE, &request, &WriteOptions::NONE).await?;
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
    let mut text = format!(
        "The cell is ready. To add a host, run this on it as root within an hour:\n\n{hosts}"
    );
    if let [only] = &client.replicas().await?.items[..] {
        text +=
            "\nTo tolerate the loss of this machine, run each of these on a different machine:\n\n";
        for replica in [only.id + 1, only.id + 2] {
            let grant = GrantView::JoinScheduler { replica };
            text += &command(&format!("scheduler-{replica}"), grant, " --scheduler").await?;
        }
    }
    output::text(&text)
}
