//! `berth maintenance`, `cluster`, `datastore`, `endpoint`, `host`: what an operator changes of the cell.

use super::incident;
use crate::verbs::connection::Connection;
use crate::verbs::refused::told;
use crate::verbs::{drain, get, mobility, output};
use anyhow::{Context, Result};
use berth_cli_base::units::{parse_bytes, parse_cpus};
use berth_client::WriteOptions;
use berth_client::view::{
    ClusterRequest, DatastoreChange, DockerSettings, EndpointPatch, EndpointRequest, EndpointView,
    HostPatch, PolicyRequest, QuotaPatch, QuotaView,
};

/// Take a host out of placing, or put it back. What runs there stays; `berth host drain` moves it.
#[derive(Clone, Debug, clap::Args)]
pub struct MaintenanceArguments {
    /// Name or id.
    host: String,
    /// Put it back.
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum HostVerb {
    /// Show how a host stands, what is left on it, and what holds that.
    Status {
        /// Name or id.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Place nothing new on a host, and move what runs there to others.
    Drain(mobility::drain::Arguments),
    /// End its drain, its shutdown or its maintenance.
    Undrain {
        /// Name or id.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Empty a host by its cluster's shutdown policy, so that you can switch it off.
    Shutdown(mobility::drain::ShutdownArguments),
    /// The same for one that you will reboot: the policy `conditional` then keeps them for its return.
    Reboot(mobility::drain::ShutdownArguments),
    Fence(incident::FenceArguments),
    /// Forget a host that is silent and holds nothing.
    Delete {
        /// Name or id.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// End a restored cell's wait for a host that is lost; `berth get cell` names those awaited.
    GiveUp {
        /// Name or id.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ClusterVerb {
    /// Make a cluster; `berth policy set` changes its policy.
    Create {
        /// Unique in the cell.
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    UpgradeHosts(mobility::upgrade::Arguments),
    /// Delete a cluster without hosts.
    Delete {
        /// Name or id.
        cluster: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum DatastoreVerb {
    /// Place nothing new on a datastore, or let it have new things again. What is there goes on.
    Maintenance {
        /// Name or id.
        datastore: String,
        /// Put it back.
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        connection: Connection,
    },
    Drain(drain::Arguments),
    /// Forget a datastore that is gone for good: no host reaches it, and nothing is on it.
    Forget {
        /// Name or id.
        datastore: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum EndpointVerb {
    /// Make an endpoint.
    Create {
        /// Unique in the cell.
        name: String,
        #[command(flatten)]
        defaults: Defaults,
        #[command(flatten)]
        quota: Quota,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change what the flags name; the rest stays.
    Set {
        /// Name or id.
        endpoint: String,
        #[command(flatten)]
        defaults: Defaults,
        #[command(flatten)]
        quota: Quota,
        /// Take every limit away first.
        #[arg(long)]
        unlimited: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete an endpoint that owns nothing.
    Delete {
        /// Name or id.
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
}

/// What its container VMs get.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Defaults {
    /// CPUs of a container VM that does not say.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    default_cpus: Option<u64>,
    /// The same for its memory limit.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    default_memory: Option<u64>,
    /// The same for its own disk.
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    default_disk: Option<u64>,
    /// Whether each container VM that is made from now on gets a machine that boots by itself: slower to
    /// start, and it shares nothing with others.
    #[arg(long, value_name = "WANTED")]
    cold_boot: Option<bool>,
    /// Whether `docker inspect` and `docker ps` add the labels berth.host, berth.cluster and berth.datastore.
    /// Turn them off for tools that compare labels, such as Ansible with strict comparisons.
    #[arg(long, value_name = "SHOWN")]
    placement_labels: Option<bool>,
}

/// The most that an endpoint may hold.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Quota {
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    max_cpus: Option<u64>,
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    max_disk: Option<u64>,
    /// Container VMs, stopped ones too, and reservations.
    #[arg(long, value_name = "COUNT")]
    max_containers: Option<u32>,
}

impl Quota {
    fn view(self) -> QuotaView {
        QuotaView {
            cpu_millis: self.max_cpus,
            memory_bytes: self.max_memory,
            disk_bytes: self.max_disk,
            container_vms: self.max_containers,
        }
    }

    fn patch(self, unlimited: bool) -> QuotaPatch {
        let none = unlimited.then_some(None);
        QuotaPatch {
            cpu_millis: self.max_cpus.map(Some).or(none),
            memory_bytes: self.max_memory.map(Some).or(none),
            disk_bytes: self.max_disk.map(Some).or(none),
            container_vms: self.max_containers.map(Some).or(unlimited.then_some(None)),
        }
    }
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn maintenance(arguments: MaintenanceArguments) -> Result<()> {
    let MaintenanceArguments { host, off, connection } = arguments;
    let patch = HostPatch { maintenance: !off };
    let answer = connection.client()?.patch_host(&host, &patch, &OPTIONS).await;
    let view = told(answer).with_context(|| format!("`{host}` was not changed"))?;
    get::print(&get::HOSTS, &view, connection.output)
}

pub async fn host(verb: HostVerb) -> Result<()> {
    match verb {
        HostVerb::Status { host, connection } => mobility::drain::status(&host, &connection).await,
        HostVerb::Drain(arguments) => mobility::drain::drain(arguments).await,
        HostVerb::Undrain { host, connection } => {
            maintenance(MaintenanceArguments { host, off: true, connection }).await
        }
        HostVerb::Shutdown(arguments) => mobility::drain::shut_down(arguments, false).await,
        HostVerb::Reboot(arguments) => mobility::drain::shut_down(arguments, true).await,
        HostVerb::Fence(arguments) => incident::fence(arguments).await,
        HostVerb::Delete { host, connection } => {
            told(connection.client()?.delete_host(&host, &OPTIONS).await)
                .with_context(|| format!("`{host}` was not deleted"))?;
            output::line(&format!("{host} deleted"))
        }
        HostVerb::GiveUp { host, connection } => {
            let answer = connection.client()?.give_up_host(&host, &OPTIONS).await;
            let view = told(answer).with_context(|| format!("`{host}` was not given up"))?;
            get::print(&get::HOSTS, &view, connection.output)
        }
    }
}

pub async fn cluster(verb: ClusterVerb) -> Result<()> {
    match verb {
        ClusterVerb::Create { name, connection } => {
            let request = ClusterRequest { name, policy: PolicyRequest::default() };
            let answer = connection.client()?.create_cluster(&request, &OPTIONS).await;
            let view = told(answer).context("the cluster was not created")?;
            get::print(&get::CLUSTERS, &view, connection.output)
        }
        ClusterVerb::UpgradeHosts(arguments) => mobility::upgrade::run(arguments).await,
        ClusterVerb::Delete { cluster, connection } => {
            told(connection.client()?.delete_cluster(&cluster, &OPTIONS).await)
                .with_context(|| format!("`{cluster}` was not deleted"))?;
            output::line(&format!("{cluster} deleted"))
        }
    }
}

pub async fn datastore(verb: DatastoreVerb) -> Result<()> {
    let (datastore, off, connection) = match verb {
        DatastoreVerb::Maintenance { datastore, off, connection } => (datastore, off, connection),
        DatastoreVerb::Drain(arguments) => return drain::run(arguments).await,
        DatastoreVerb::Forget { datastore, connection } => {
            told(connection.client()?.forget_datastore(&datastore, &OPTIONS).await)
                .with_context(|| format!("`{datastore}` was not forgotten"))?;
            return output::line(&format!("{datastore} forgotten"));
        }
    };
    let change = DatastoreChange { maintenance: !off };
    let answer = connection.client()?.patch_datastore(&datastore, &change, &OPTIONS).await;
    let view = told(answer).with_context(|| format!("`{datastore}` was not changed"))?;
    get::print(&get::DATASTORES, &view, connection.output)
}

async fn set_docker_settings(
    connection: &Connection,
    view: EndpointView,
    flags: Defaults,
) -> Result<EndpointView> {
    if flags.placement_labels.is_none() {
        return Ok(view);
    }
    let mut settings = DockerSettings::default();
    settings.placement_labels = flags.placement_labels;
    let answer = connection.client()?.patch_docker_settings(&view.id, &settings, &OPTIONS).await;
    told(answer).with_context(|| format!("--placement-labels of `{}` was not set", view.name))
}

pub async fn endpoint(verb: EndpointVerb) -> Result<()> {
    match verb {
        EndpointVerb::Create { name, defaults, quota, connection } => {
            let request = EndpointRequest {
                name,
                default_cpu_millis: defaults.default_cpus,
                default_memory_bytes: defaults.default_memory,
                default_disk_bytes: defaults.default_disk,
                cold_boot: defaults.cold_boot,
                quota: quota.view(),
            };
            let answer = connection.client()?.create_endpoint(&request, &OPTIONS).await;
            let view = told(answer).context("the endpoint was not created")?;
            let view = set_docker_settings(&connection, view, defaults).await?;
            crate::verbs::warnings::of_endpoint(&view);
            get::print(&get::ENDPOINTS, &view, connection.output)
        }
        EndpointVerb::Set { endpoint, defaults, quota, unlimited, connection } => {
            let patch = EndpointPatch {
                default_cpu_millis: defaults.default_cpus,
                default_memory_bytes: defaults.default_memory,
                default_disk_bytes: defaults.default_disk,
                cold_boot: defaults.cold_boot,
                quota: quota.patch(unlimited),
            };
            let answer = connection.client()?.patch_endpoint(&endpoint, &patch, &OPTIONS).await;
            let view = told(answer).with_context(|| format!("`{endpoint}` was not changed"))?;
            let view = set_docker_settings(&connection, view, defaults).await?;
            crate::verbs::warnings::of_endpoint(&view);
            get::print(&get::ENDPOINTS, &view, connection.output)
        }
        EndpointVerb::Delete { endpoint, connection } => {
            told(connection.client()?.delete_endpoint(&endpoint, &OPTIONS).await)
                .with_context(|| format!("`{endpoint}` was not deleted"))?;
            output::line(&format!("{endpoint} deleted"))
        }
    }
}
