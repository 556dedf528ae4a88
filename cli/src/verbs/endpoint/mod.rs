//! `berth endpoint`: creates, changes, shows and deletes the endpoints of tenants.

mod handover;
mod settings;
mod show;

use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output, warnings};
use anyhow::{Context, Result, bail};
use berth_cli_base::{clock, progress, units};
use berth_client::view::bounds::FOLDER_MAX;
use berth_client::view::{
    DockerSettings, EndpointPatch, EndpointPolicyPatch, EndpointRequest, EndpointView,
    VolumeStoreRequest,
};
use berth_client::{Client, WriteOptions};
use berth_model::FeatureLevel;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use handover::Handover;
use settings::{Defaults, Policy, Quota, Setting};
use std::time::Duration;

const OPTIONS: WriteOptions = WriteOptions::NONE;
/// Default request rate limit of a new endpoint.
const REQUESTS_PER_SECOND: u32 = 200;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create an endpoint with a default volume store, a credential and a Docker context.
    ///
    /// The endpoint is served at once, by every scheduler, on the existing Docker port.
    #[command(after_help = "Examples:\n  \
        berth endpoint create team --max-cpus 16 --max-memory 32g\n  \
        berth endpoint create team --cluster east --port-range 8000-8099 --directory team")]
    Create(Box<Create>),
    /// Change the given settings of an endpoint and keep the others.
    ///
    /// Use `berth volume-store` and `berth network` for the endpoint's volume stores and container
    /// networks.
    #[command(after_help = "Examples:\n  \
        berth endpoint set team --default-memory 1g --max-containers 100\n  \
        berth endpoint set team --cluster east,west --unset default-cluster")]
    Set(Box<Set>),
    /// Show the settings and usage of endpoints.
    Show {
        /// Names or IDs of the endpoints [default: the endpoint of the credential].
        #[arg(value_name = "ENDPOINT")]
        endpoints: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Issue another credential and Docker context for an endpoint.
    Context {
        /// Name or ID of the endpoint.
        endpoint: String,
        #[command(flatten)]
        handover: Handover,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete endpoints.
    ///
    /// Without --force, the endpoint must own no objects. If a forced deletion is interrupted, run
    /// the command again.
    #[command(after_help = "Examples:\n  \
        berth endpoint delete team --force")]
    Delete(Delete),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the endpoint, unique in the cell.
    name: String,
    #[command(flatten)]
    defaults: Defaults,
    #[command(flatten)]
    quota: Quota,
    #[command(flatten)]
    policy: Policy,
    /// Datastore of the default volume store [default: any datastore of the container's cluster].
    #[arg(long, value_name = "DATASTORE")]
    volume_datastore: Option<String>,
    /// Create no credential and no Docker context.
    #[arg(long, conflicts_with_all = ["directory", "docker_host"])]
    no_credential: bool,
    #[command(flatten)]
    handover: Handover,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Set {
    /// Name or ID of the endpoint.
    endpoint: String,
    #[command(flatten)]
    defaults: Defaults,
    #[command(flatten)]
    quota: Quota,
    #[command(flatten)]
    policy: Policy,
    /// Remove all quota limits, except those set by other flags.
    #[arg(long)]
    unlimited: bool,
    /// Remove a setting, given by the name of its flag (repeatable).
    #[arg(long, value_name = "SETTING", value_delimiter = ',')]
    unset: Vec<Setting>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Delete {
    /// Names or IDs of the endpoints.
    #[arg(required = true)]
    endpoints: Vec<String>,
    /// Revoke the endpoint's credentials, and remove its containers, services, secrets, configs, images, networks, rules and
    /// reservations. The disks of its volumes are kept for `berth volume adopt`.
    #[arg(long)]
    force: bool,
    /// Also delete the disks of the endpoint's volumes.
    #[arg(long, requires = "force")]
    volumes: bool,
    /// Maximum time to wait for hosts to remove the endpoint's objects, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = units::parse_seconds::<u32>, default_value_t = 300)]
    timeout: u32,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Create(arguments) => create(*arguments).await,
        Verb::Set(arguments) => set(*arguments).await,
        Verb::Show { endpoints, connection } if endpoints.is_empty() => {
            show::run(None, &connection).await
        }
        Verb::Show { endpoints, connection } => {
            super::several::each(&endpoints, async |name| {
                show::run(Some(name.to_owned()), &connection).await
            })
            .await
        }
        Verb::Context { endpoint, handover, connection } => {
            let client = connection.client()?;
            let view = client.endpoint(&endpoint).await?;
            handover.issue(&client, &view, &format!("admin-{}", clock::wall().0)).await
        }
        Verb::Delete(arguments) => {
            super::several::each(&arguments.endpoints, async |name| delete(name, &arguments).await)
                .await
        }
    }
}

async fn create(arguments: Create) -> Result<()> {
    let (client, defaults) = (arguments.connection.client()?, &arguments.defaults);
    let request = EndpointRequest {
        name: arguments.name.clone(),
        default_cpu_millis: defaults.default_cpus,
        default_memory_bytes: defaults.default_memory,
        default_disk_bytes: defaults.default_disk,
        cold_boot: defaults.cold_boot,
        quota: arguments.quota.view(),
    };
    let response = client.create_endpoint(&request, &OPTIONS).await;
    let created = with_host_reasons(response).context("the endpoint was not created")?;
    match provision(&client, &created, &arguments).await {
        Ok(view) => {
            warnings::of_endpoint(&view);
            get::print(&get::ENDPOINTS, &view, arguments.connection.output)
        }
        Err(error) => Err(match client.delete_endpoint(&created.id, &OPTIONS).await {
            Ok(()) => error.context("the endpoint was not created"),
            Err(_) => {
                error.context(format!("`{}` is incomplete; delete it and try again", created.name))
            }
        }),
    }
}

/// Sets up the policy, default volume store and credential of a new endpoint.
async fn provision(
    client: &Client,
    created: &EndpointView,
    arguments: &Create,
) -> Result<EndpointView> {
    let (mut policy, id) = (arguments.policy.clone().patch(&[]), &created.id);
    // During an upgrade, older schedulers support neither endpoint policies nor volume stores
    // without a fixed datastore.
    let is_upgraded = client.cell().await?.feature_level >= FeatureLevel::TENANTS.0;
    if is_upgraded {
        policy.requests_per_second.get_or_insert(Some(REQUESTS_PER_SECOND));
    }
    let view = set_policy(client, created.clone(), &policy, &arguments.defaults, &[]).await?;
    let mut store =
        VolumeStoreRequest { datastore: arguments.volume_datastore.clone(), ..Default::default() };
    store.class = store.datastore.is_none().then(|| StorePlace::ANY_CLASS.to_owned());
    // The volume store's folder is named after the endpoint by default. Use the endpoint's id if
    // the name is too long for a folder.
    store.folder = (created.name.len() > FOLDER_MAX as usize).then(|| id.clone());
    if is_upgraded || store.datastore.is_some() {
        with_host_reasons(client.set_volume_store(id, DEFAULT_STORE, &store, &OPTIONS).await)?;
    }
    if arguments.no_credential {
        return Ok(view);
    }
    match arguments.handover.issue(client, &view, "admin").await {
        // If the tenant's credential cannot be issued, warn instead of failing: a caller that
        // passed neither `--directory` nor `--docker-host` may not need a credential.
        Err(error) if arguments.handover.is_default() => {
            progress::line(&format!(
                "warning: no credential: {error:#}; see `berth endpoint context`"
            ));
        }
        issued => issued?,
    }
    Ok(view)
}

async fn set(arguments: Set) -> Result<()> {
    let Set { endpoint, defaults, quota, policy, unlimited, mut unset, connection } = arguments;
    let client = connection.client()?;
    let not_changed_message = || format!("`{endpoint}` was not changed");
    let view =
        with_host_reasons(client.endpoint(&endpoint).await).with_context(not_changed_message)?;
    if unlimited {
        // `--unlimited` removes the image and network quotas (the last three of `QUOTAS`) only if
        // the endpoint has at least one of them, because a cell that is being upgraded does not
        // support these quotas.
        let limits = &view.policy;
        let has_more =
            limits.max_images.or(limits.max_networks).is_some() || limits.max_image_bytes.is_some();
        unset.extend(&Setting::QUOTAS[..if has_more { 7 } else { 4 }]);
    }
    // Patch the endpoint's policy before its defaults and quota. The policy names clusters,
    // registries and datastores, so it is the most likely to be rejected, and a rejection then
    // leaves the endpoint unchanged.
    let view = set_policy(&client, view, &policy.patch(&unset), &defaults, &unset)
        .await
        .with_context(not_changed_message)?;
    let patch = EndpointPatch {
        default_cpu_millis: defaults.default_cpus,
        default_memory_bytes: defaults.default_memory,
        default_disk_bytes: defaults.default_disk,
        cold_boot: defaults.cold_boot,
        quota: quota.patch(&unset),
    };
    let view = with_host_reasons(client.patch_endpoint(&view.id, &patch, &OPTIONS).await)
        .with_context(|| format!("the defaults and quota of `{endpoint}` were not changed"))?;
    warnings::of_endpoint(&view);
    get::print(&get::ENDPOINTS, &view, connection.output)
}

/// Patches the endpoint's policy, disk limits and Docker settings, skipping empty patches.
async fn set_policy(
    client: &Client,
    mut view: EndpointView,
    policy: &EndpointPolicyPatch,
    defaults: &Defaults,
    unset: &[Setting],
) -> Result<EndpointView> {
    if *policy != EndpointPolicyPatch::default() {
        view = with_host_reasons(client.patch_endpoint_policy(&view.id, policy, &OPTIONS).await)?;
    }
    let limits = defaults.disk_limits(view.disk_limits, unset);
    if limits != view.disk_limits {
        view = with_host_reasons(client.put_disk_limits(&view.id, &limits, &OPTIONS).await)?;
    }
    let mut settings = DockerSettings::default();
    settings.placement_labels = defaults.placement_labels;
    settings.privileged = defaults.privileged;
    settings.docker_socket = defaults.docker_socket;
    settings.builder_image.clone_from(&defaults.builder_image);
    settings.builder_cpu_millis = defaults.builder_cpus;
    settings.builder_memory_bytes = defaults.builder_memory;
    if settings != DockerSettings::default() {
        view =
            with_host_reasons(client.patch_docker_settings(&view.id, &settings, &OPTIONS).await)?;
    }
    Ok(view)
}

async fn delete(endpoint: &str, arguments: &Delete) -> Result<()> {
    let Delete { force, volumes, timeout, ref connection, .. } = *arguments;
    let client = connection.client()?;
    let failed = || format!("`{endpoint}` was not deleted");
    if !force {
        with_host_reasons(client.delete_endpoint(endpoint, &OPTIONS).await).with_context(failed)?;
        return output::line(&format!("{endpoint} deleted"));
    }
    let id = with_host_reasons(client.endpoint(endpoint).await).with_context(failed)?.id;
    let deadline = clock::now() + Duration::from_secs(timeout.into());
    while let Some(remaining) =
        with_host_reasons(client.purge_endpoint(&id, volumes).await).with_context(failed)?
    {
        if clock::now() >= deadline {
            bail!(
                "`{endpoint}` still has {}; check its host and any volume job, then run this command again",
                remaining.waiting_for
            );
        }
        progress::line(&format!(
            "waiting for {}; {} container VMs left",
            remaining.waiting_for, remaining.container_vms
        ));
    }
    if !volumes {
        progress::line(
            "the disks of its volumes were kept; `berth volume adopt` adds them to an endpoint",
        );
    }
    output::line(&format!("{endpoint} deleted"))
}
