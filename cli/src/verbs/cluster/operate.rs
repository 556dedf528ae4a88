//! `berth maintenance`, `cluster`, `datastore` and `host`: the commands that administer a cell.

use super::incident;
use crate::verbs::connection::Connection;
use crate::verbs::placement::demand::parse_label;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::volume::recover;
use crate::verbs::{drain, get, mobility, output, selector, several};
use anyhow::{Context, Result};
use berth_client::view::PreviewRequest;
#[cfg(server)]
use berth_local_cell::power;

use berth_client::WriteOptions;
use berth_client::view::{
    ClusterRequest, DatastoreChange, FailoverRequest, HostChange, HostPatch, PolicyRequest,
};

/// Stop or resume new placements on hosts.
///
/// Container VMs on the hosts keep running. Use `berth host drain` to move them.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth maintenance h1\n  \
    berth maintenance rack=r1 --off")]
pub struct MaintenanceArguments {
    /// Names or IDs of the hosts, or selectors such as rack=r1.
    #[arg(required = true)]
    hosts: Vec<String>,
    /// Leave maintenance mode.
    #[arg(long)]
    off: bool,
    /// Show the risks that this adds, and change nothing.
    #[arg(long, conflicts_with = "off")]
    dry_run: bool,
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
    /// Move all container VMs off hosts and stop new placements on them.
    ///
    /// No container VM moves between these hosts. They stay drained until `berth host undrain`.
    #[command(after_help = "Examples:\n  \
        berth host drain h1\n  \
        berth host drain rack=r1 --timeout 10m")]
    Drain(mobility::drain::Arguments),
    /// Return hosts to service after a drain, shutdown or maintenance.
    Undrain {
        /// Names or IDs of the hosts, or selectors such as rack=r1.
        #[arg(required = true)]
        hosts: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Set or remove labels of hosts.
    ///
    /// A label in a host's configuration can be changed only there.
    #[command(group = clap::ArgGroup::new("changes").required(true).multiple(true), after_help = "Examples:\n  \
        berth host label h1 h2 --set tier=gold\n  \
        berth host label rack=r1 --remove tier")]
    Label {
        /// Names or IDs of the hosts, or selectors such as rack=r1.
        #[arg(required = true)]
        hosts: Vec<String>,
        /// Label to set, as name=value (repeatable).
        #[arg(long, value_name = "LABEL", value_parser = parse_label, group = "changes")]
        set: Vec<(String, String)>,
        /// Name of a label to remove (repeatable).
        #[arg(long, value_name = "NAME", group = "changes")]
        remove: Vec<String>,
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
    /// Simulate a power failure of a host of a `berth up` cell, to watch a failover.
    ///
    /// Kills its processes and container VMs. It stays off until `berth host revive`.
    #[command(after_help = "Examples:\n  \
        berth host kill h2")]
    #[cfg(server)]
    Kill(power::PowerArguments),
    /// Start a host again after `berth host kill`.
    #[cfg(server)]
    Revive(power::PowerArguments),
    /// Delete unresponsive hosts that have nothing placed on them.
    Delete {
        /// Names or IDs of the hosts.
        #[arg(required = true)]
        hosts: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    #[cfg(server)]
    Rejoin(crate::verbs::cell::rejoin::Arguments),
    /// Stop waiting for a lost host to report its VMs after a restore.
    ///
    /// `berth get cell` lists the hosts that have not reported yet.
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
    /// Use `berth cluster set` to change its settings.
    #[command(after_help = "Examples:\n  \
        berth cluster create edge")]
    Create {
        /// Name of the cluster, unique in the cell.
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    Set(Box<super::settings::Set>),
    /// Move all running container VMs to other clusters, and stop new placements in this one.
    ///
    /// Stopped containers, volumes and images move too, unless other clusters reach them. The cluster
    /// stays drained until `berth cluster undrain`.
    #[command(after_help = "Examples:\n  \
berth cluster drain east\n  \
berth cluster drain east --to-cluster west --move-pinned")]
    Drain(mobility::cluster_drain::Arguments),
    /// Return a drained cluster to service.
    Undrain {
        /// Name or ID of the cluster.
        cluster: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Choose the other clusters to which a cluster's container VMs may fail over.
    ///
    /// A container VM always stays in its own cluster if there is enough capacity. By default, it
    /// may fail over to any cluster of its endpoint that can reach its disks and image.
    #[command(group = clap::ArgGroup::new("targets").required(true), after_help = "Examples:\n  \
berth cluster failover east --to west\n  \
berth cluster failover east --none")]
    Failover {
        /// Name or ID of the cluster.
        cluster: String,
        /// Allow failover to these clusters, and copy a container VM's image to them whenever a
        /// client starts the VM (repeatable).
        #[arg(long, value_name = "CLUSTER", value_delimiter = ',', group = "targets")]
        to: Vec<String>,
        /// Allow no failover to other clusters.
        #[arg(long, group = "targets")]
        none: bool,
        /// Allow failover to any cluster.
        #[arg(long, group = "targets")]
        any: bool,
        #[command(flatten)]
        connection: Connection,
    },
    UpgradeHosts(mobility::upgrade::Arguments),
    Balancing(mobility::cell_plan::Settings),
    Rolling {
        #[command(subcommand)]
        verb: mobility::rolling::Verb,
    },
    /// Delete clusters that have no hosts.
    Delete {
        /// Names or IDs of the clusters.
        #[arg(required = true)]
        clusters: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum DatastoreVerb {
    #[cfg(server)]
    Add(crate::setup::datastore::Arguments),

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
    /// Return a datastore to service after a drain or maintenance.
    Undrain {
        /// Name or ID of the datastore.
        datastore: String,
        #[command(flatten)]
        connection: Connection,
    },
    Recover(recover::Arguments),
    /// Remove datastores that are permanently gone.
    ///
    /// No host may reach them, and nothing may be placed on them. No file is deleted.
    Forget {
        /// Names or IDs of the datastores.
        #[arg(required = true)]
        datastores: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn maintenance(arguments: MaintenanceArguments) -> Result<()> {
    let MaintenanceArguments { hosts, off, dry_run, connection } = arguments;
    let operation = PreviewRequest::Maintenance { hosts: hosts.clone() };
    if dry_run {
        return mobility::preview::show(&connection.client()?, &operation, connection.output).await;
    }
    if !off {
        mobility::preview::warn(&connection.client()?, &operation).await;
    }
    let Some(host) = selector::single_host(&hosts) else {
        let mut change = HostChange::default();
        change.maintenance = Some(!off);
        return change_hosts(&hosts, &change, &connection).await;
    };
    let patch = HostPatch { maintenance: !off };
    let response = connection.client()?.patch_host(host, &patch, &OPTIONS).await;
    let view = with_host_reasons(response).with_context(|| format!("`{host}` was not changed"))?;
    get::print(&get::HOSTS, &view, connection.output)
}

async fn change_hosts(
    hosts: &[String],
    change: &HostChange,
    connection: &Connection,
) -> Result<()> {
    let response = connection.client()?.change_hosts(hosts, change, &OPTIONS).await;
    let view = with_host_reasons(response).context("no host was changed")?;
    get::print_all(&get::HOSTS, view.items, connection.output)
}

pub async fn host(verb: HostVerb) -> Result<()> {
    match verb {
        HostVerb::Status { host, connection } => mobility::drain::status(&host, &connection).await,
        HostVerb::Drain(arguments) => mobility::drain::drain(arguments).await,
        HostVerb::Undrain { hosts, connection } => {
            maintenance(MaintenanceArguments { hosts, off: true, dry_run: false, connection }).await
        }
        HostVerb::Label { hosts, set, remove, connection } => {
            let mut change = HostChange::default();
            change.labels.extend(remove.into_iter().map(|name| (name, None)));
            change.labels.extend(set.into_iter().map(|(name, value)| (name, Some(value))));
            change_hosts(&hosts, &change, &connection).await
        }
        HostVerb::Shutdown(arguments) => mobility::drain::shut_down(arguments, false).await,
        HostVerb::Reboot(arguments) => mobility::drain::shut_down(arguments, true).await,
        HostVerb::Fence(arguments) => incident::fence(arguments).await,
        #[cfg(server)]
        HostVerb::Kill(arguments) => {
            power::kill(&arguments).await?;
            let host = &arguments.host;
            output::line(&format!(
                "{host} killed; watch with `berth status` or `berth ui`, and undo with `berth host revive {host}`"
            ))
        }
        #[cfg(server)]
        HostVerb::Revive(arguments) => {
            power::revive(&arguments).await?;
            output::line(&format!("{} is running", arguments.host))
        }
        HostVerb::Delete { hosts, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                with_host_reasons(client.delete_host(name, &OPTIONS).await)
                    .with_context(|| format!("`{name}` was not deleted"))?;
                output::line(&format!("{name} deleted"))
            };
            several::each(&hosts, one).await
        }
        #[cfg(server)]
        HostVerb::Rejoin(arguments) => crate::verbs::cell::rejoin::run(arguments).await,
        HostVerb::GiveUp { host, connection } => {
            let response = connection.client()?.give_up_host(&host, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("cannot give up on `{host}`"))?;
            get::print(&get::HOSTS, &view, connection.output)
        }
    }
}

pub async fn cluster(verb: ClusterVerb) -> Result<()> {
    match verb {
        ClusterVerb::Create { name, connection } => {
            let request = ClusterRequest { name, policy: PolicyRequest::default() };
            let response = connection.client()?.create_cluster(&request, &OPTIONS).await;
            let view = with_host_reasons(response).context("the cluster was not created")?;
            get::print(&get::CLUSTERS, &view, connection.output)
        }
        ClusterVerb::Set(set) => super::settings::set(*set).await,
        ClusterVerb::Drain(arguments) => mobility::cluster_drain::drain(arguments).await,
        ClusterVerb::Undrain { cluster, connection } => {
            with_host_reasons(connection.client()?.undrain_cluster(&cluster, &OPTIONS).await)
                .with_context(|| format!("`{cluster}` was not changed"))?;
            output::line(&format!("{cluster} is in service"))
        }
        ClusterVerb::Failover { cluster, to, none: _, any, connection } => {
            let mut request = FailoverRequest::default();
            request.clusters = (!any).then_some(to);
            let response =
                connection.client()?.set_failover_clusters(&cluster, &request, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("`{cluster}` was not changed"))?;
            get::print(&get::CLUSTERS, &view, connection.output)
        }
        ClusterVerb::Balancing(settings) => mobility::cell_plan::configure(settings).await,
        ClusterVerb::Rolling { verb } => mobility::rolling::run(verb).await,
        ClusterVerb::UpgradeHosts(arguments) => mobility::upgrade::run(arguments).await,
        ClusterVerb::Delete { clusters, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                with_host_reasons(client.delete_cluster(name, &OPTIONS).await)
                    .with_context(|| format!("`{name}` was not deleted"))?;
                output::line(&format!("{name} deleted"))
            };
            several::each(&clusters, one).await
        }
    }
}

pub async fn datastore(verb: DatastoreVerb) -> Result<()> {
    let (datastore, off, connection) = match verb {
        DatastoreVerb::Maintenance { datastore, off, connection } => (datastore, off, connection),
        DatastoreVerb::Undrain { datastore, connection } => (datastore, true, connection),
        #[cfg(server)]
        DatastoreVerb::Add(arguments) => return crate::setup::datastore::run(arguments).await,
        DatastoreVerb::Recover(arguments) => return recover::run(arguments).await,
        DatastoreVerb::Drain(arguments) => return drain::run(arguments).await,
        DatastoreVerb::Forget { datastores, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                with_host_reasons(client.forget_datastore(name, &OPTIONS).await)
                    .with_context(|| format!("`{name}` was not forgotten"))?;
                output::line(&format!("{name} forgotten"))
            };
            return several::each(&datastores, one).await;
        }
    };
    let change = DatastoreChange { maintenance: !off };
    let response = connection.client()?.patch_datastore(&datastore, &change, &OPTIONS).await;
    let view =
        with_host_reasons(response).with_context(|| format!("`{datastore}` was not changed"))?;
    get::print(&get::DATASTORES, &view, connection.output)
}
