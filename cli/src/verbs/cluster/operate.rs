//! `berth maintenance`, `cluster`, `datastore`, `endpoint` and `host`: the commands that administer
//! a cell.

use super::incident;
use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{drain, get, mobility, output};
use anyhow::{Context, Result};
use berth_cli_base::units::{parse_bytes, parse_cpus};
use berth_client::WriteOptions;
use berth_client::view::{
    ClusterRequest, DatastoreChange, DockerSettings, EndpointPatch, EndpointRequest, EndpointView,
    HostPatch, PolicyRequest, QuotaPatch, QuotaView,
};

/// Stop or resume new placements on a host.
///
/// Container VMs on the host keep running. Use `berth host drain` to move them.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth maintenance h1\n  \
    berth maintenance h1 --off")]
pub struct MaintenanceArguments {
    /// Name or ID of the host.
    host: String,
    /// Leave maintenance mode.
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum HostVerb {
    /// Show a host's status and the container VMs that remain on it.
    Status {
        /// Name or ID of the host.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Move all container VMs off a host and stop new placements on it.
    ///
    /// The host stays drained until `berth host undrain`.
    #[command(after_help = "Examples:\n  \
        berth host drain h1\n  \
        berth host drain h1 --timeout 10m")]
    Drain(mobility::drain::Arguments),
    /// Return a host to service after a drain, shutdown or maintenance.
    Undrain {
        /// Name or ID of the host.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Prepare a host to be powered off.
    ///
    /// Empties the host according to its cluster's shutdown policy. This does not power it off.
    #[command(after_help = "Examples:\n  \
        berth host shutdown h1 --policy migrate")]
    Shutdown(mobility::drain::ShutdownArguments),
    /// Prepare a host for a reboot.
    ///
    /// Works like `berth host shutdown`, except that the policy `conditional` stops the container
    /// VMs and starts them again when the host is back. This does not reboot the host.
    Reboot(mobility::drain::ShutdownArguments),
    Fence(incident::FenceArguments),
    /// Delete an unresponsive host that has nothing placed on it.
    Delete {
        /// Name or ID of the host.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Stop waiting for a lost host after a restore.
    ///
    /// `berth get cell` lists the hosts that the roll call is waiting for.
    GiveUp {
        /// Name or ID of the host.
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ClusterVerb {
    /// Create a cluster.
    ///
    /// Use `berth policy set` to change its policy.
    #[command(after_help = "Examples:\n  \
        berth cluster create edge")]
    Create {
        /// Name of the cluster, unique in the cell.
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    UpgradeHosts(mobility::upgrade::Arguments),
    /// Delete a cluster that has no hosts.
    Delete {
        /// Name or ID of the cluster.
        cluster: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum DatastoreVerb {
    /// Stop or resume new placements on a datastore.
    ///
    /// Existing disks and volumes stay in use.
    Maintenance {
        /// Name or ID of the datastore.
        datastore: String,
        /// Leave maintenance mode.
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        connection: Connection,
    },
    Drain(drain::Arguments),
    /// Remove a datastore that is permanently gone.
    ///
    /// No host may reach the datastore, and nothing may be placed on it.
    Forget {
        /// Name or ID of the datastore.
        datastore: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum EndpointVerb {
    /// Create an endpoint.
    #[command(after_help = "Examples:\n  \
        berth endpoint create team --max-cpus 16 --max-memory 32g")]
    Create {
        /// Name of the endpoint, unique in the cell.
        name: String,
        #[command(flatten)]
        defaults: Defaults,
        #[command(flatten)]
        quota: Quota,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change the given settings and keep the others.
    #[command(after_help = "Examples:\n  \
        berth endpoint set team --default-memory 1g --max-containers 100")]
    Set {
        /// Name or ID of the endpoint.
        endpoint: String,
        #[command(flatten)]
        defaults: Defaults,
        #[command(flatten)]
        quota: Quota,
        /// Remove all quota limits, except those set by other flags.
        #[arg(long)]
        unlimited: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete an endpoint that owns no objects.
    Delete {
        /// Name or ID of the endpoint.
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
}

/// Defaults for an endpoint's container VMs.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Defaults {
    /// Default number of CPUs of a container VM, such as 2 or 0.5.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    default_cpus: Option<u64>,
    /// Default memory limit of a container VM, such as 512m.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    default_memory: Option<u64>,
    /// Default delta disk size of a container VM, such as 8g.
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    default_disk: Option<u64>,
    /// Cold-boot new container VMs instead of starting them from a template. They start more
    /// slowly, and share nothing with other VMs.
    #[arg(long, value_name = "WANTED")]
    cold_boot: Option<bool>,
    /// Show the labels berth.host, berth.cluster and berth.datastore in `docker inspect` and
    /// `docker ps`. Turn this off for tools that compare labels, such as Ansible with strict
    /// comparisons.
    #[arg(long, value_name = "SHOWN")]
    placement_labels: Option<bool>,
}

/// Resource limits of an endpoint.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Quota {
    /// Quota for CPUs, such as 16.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    max_cpus: Option<u64>,
    /// Quota for memory, such as 32g.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    /// Quota for disk space, such as 500g.
    #[arg(long, value_name = "DISK", value_parser = parse_bytes)]
    max_disk: Option<u64>,
    /// Quota for the number of container VMs (including stopped ones) and reservations.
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
    let view = with_host_reasons(answer).with_context(|| format!("`{host}` was not changed"))?;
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
            with_host_reasons(connection.client()?.delete_host(&host, &OPTIONS).await)
                .with_context(|| format!("`{host}` was not deleted"))?;
            output::line(&format!("{host} deleted"))
        }
        HostVerb::GiveUp { host, connection } => {
            let answer = connection.client()?.give_up_host(&host, &OPTIONS).await;
            let view =
                with_host_reasons(answer).with_context(|| format!("cannot give up on `{host}`"))?;
            get::print(&get::HOSTS, &view, connection.output)
        }
    }
}

pub async fn cluster(verb: ClusterVerb) -> Result<()> {
    match verb {
        ClusterVerb::Create { name, connection } => {
            let request = ClusterRequest { name, policy: PolicyRequest::default() };
            let answer = connection.client()?.create_cluster(&request, &OPTIONS).await;
            let view = with_host_reasons(answer).context("the cluster was not created")?;
            get::print(&get::CLUSTERS, &view, connection.output)
        }
        ClusterVerb::UpgradeHosts(arguments) => mobility::upgrade::run(arguments).await,
        ClusterVerb::Delete { cluster, connection } => {
            with_host_reasons(connection.client()?.delete_cluster(&cluster, &OPTIONS).await)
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
            with_host_reasons(connection.client()?.forget_datastore(&datastore, &OPTIONS).await)
                .with_context(|| format!("`{datastore}` was not forgotten"))?;
            return output::line(&format!("{datastore} forgotten"));
        }
    };
    let change = DatastoreChange { maintenance: !off };
    let answer = connection.client()?.patch_datastore(&datastore, &change, &OPTIONS).await;
    let view =
        with_host_reasons(answer).with_context(|| format!("`{datastore}` was not changed"))?;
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
    with_host_reasons(answer)
        .with_context(|| format!("--placement-labels of `{}` was not set", view.name))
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
            let view = with_host_reasons(answer).context("the endpoint was not created")?;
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
            let view = with_host_reasons(answer)
                .with_context(|| format!("`{endpoint}` was not changed"))?;
            let view = set_docker_settings(&connection, view, defaults).await?;
            crate::verbs::warnings::of_endpoint(&view);
            get::print(&get::ENDPOINTS, &view, connection.output)
        }
        EndpointVerb::Delete { endpoint, connection } => {
            with_host_reasons(connection.client()?.delete_endpoint(&endpoint, &OPTIONS).await)
                .with_context(|| format!("`{endpoint}` was not deleted"))?;
            output::line(&format!("{endpoint} deleted"))
        }
    }
}
