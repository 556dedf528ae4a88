//! The switch: a separate process that forwards the frames of this host's container VMs.
//!
//! ```text
//! node ─ NetworkState ─► fabric: forwarding decisions      DNS: queries from guests
//!                          │                               gateway: egress, ports, services
//! VMs ────── driver ─► datapath ─► local VMs, or the tunnel to the switches of other hosts
//! external ─ uplinks ──┘
//! ```
//!
//! Guarantees:
//! - The switch keeps running on its last state without a node or scheduler, even after a restart.
//! - A state with an older generation is rejected.
//!
//! It does no MAC learning.

mod changes;
mod counters;
mod datapath;
mod dhcp_leases;
mod dns;
mod driver;
mod external;
mod fabric;
mod gateway;
pub(crate) mod kernel;
mod link;
mod migration;
mod offload;
mod sockets;
mod state;
mod state_file;
mod tunnel;

pub use kernel::probe::{firewall_sees_bridges, probe_kernel_driver};
pub use link::{DhcpLease, LeaseRequest, SwitchStatus, run_switch_client};
pub use migration::MigrationLink;
pub use state::{
    Configuration, Counts, FromSwitch, NetworkState, NetworkStateChange, NicSocketSpec, SwitchInfo,
    ToSwitch, hello,
};

use berth_model::service::ServiceDirectory;
use berth_node_base::control::{self, ControlError, ControlLink};
use berth_node_base::error_chain::with_causes;
use berth_node_base::nic::{nic_socket_directory, tap_name};
use berth_node_base::tap::any_exists;
use berth_node_base::validation::{OptionsError, absolute, word};
use datapath::{Datapath, Task};
use dhcp_leases::DhcpLeases;
use dns::DnsServer;
use driver::Driver;
use external::Uplinks;
use fabric::Fabric;
use gateway::{Gateway, Limits, PublishOptions};
use kernel::KernelDriver;
use serde::{Deserialize, Serialize};
use sockets::SocketDriver;
use state_file::SwitchStateFile;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tunnel::Tunnel;

const SOCKET: &str = "switch.sock";
/// The port on which administrators reach a host.
pub const SSH_PORT: u16 = 22;
/// The kernel's maximum length of an interface name, in bytes.
const INTERFACE_NAME_MAX: usize = 15;
/// Interval at which the routes that only open connections need are checked for use.
const KEPT_ROUTES_PERIOD: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Must match the node's run directory, which holds the switch's socket.
    pub run_directory: PathBuf,
    /// Directory that stores the network state across restarts and reboots.
    pub state_directory: PathBuf,
    /// UDP address at which other hosts' switches reach this switch. Without it, the host has no
    /// networks.
    pub tunnel: Option<SocketAddr>,
    /// Path of the network namespace in which published ports are served, instead of the switch's
    /// own namespace.
    pub publish_namespace: Option<PathBuf>,
    /// Host ports that are never used as published ports, so that other services find them free
    /// after a restart. The node's own ports need not be listed.
    #[serde(default = "own_ports")]
    pub own_ports: BTreeSet<u16>,
    /// UDP port on which the kernel receives unencrypted VXLAN frames from other hosts. Without it,
    /// frames use the encrypted tunnel.
    #[serde(default)]
    pub vxlan: Option<u16>,
    /// External networks, by their names in the node's `networks` setting.
    #[serde(default)]
    pub uplinks: BTreeMap<String, UplinkOptions>,
    /// Maximum number of TCP connections of one container through this host's gateway.
    pub container_connections: Option<NonZeroU32>,
    /// Memory for the data in flight on those connections, in MiB.
    pub container_buffers_mib: Option<NonZeroU32>,
    /// Number of threads for the gateway's TCP connections, beside the thread that forwards frames.
    #[serde(default)]
    pub gateway_threads: u8,
    /// Whether the host keeps serving published ports when it is drained. It always does with `publish_namespace`.
    #[serde(default)]
    pub serve_ports_when_drained: bool,
}

/// How this host reaches an external network. Set one of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UplinkOptions {
    /// Name of an existing bridge.
    pub bridge: Option<String>,
    /// Name of an interface without addresses of its own. The switch creates a bridge for it.
    pub interface: Option<String>,
    /// Name of a tap device that the operator created and that this process's user may open.
    pub tap: Option<String>,
}

fn own_ports() -> BTreeSet<u16> {
    [SSH_PORT].into()
}

/// An error that prevents the switch from running.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error(
        "cannot read the network state in {}; repair the disk, or delete the file to start with an \
         empty state",
        path.display()
    )]
    Kept {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot create the state directory {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot bind the tunnel to {address}; check that the address belongs to this host")]
    Tunnel {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
}

impl Options {
    /// Checks the options, as far as possible without inspecting the host.
    pub fn validate(&self) -> Result<(), OptionsError> {
        absolute("run_directory", &self.run_directory)?;
        absolute("state_directory", &self.state_directory)?;
        if let Some(tunnel) = self.tunnel.filter(|tunnel| tunnel.ip().is_unspecified()) {
            let (option, value) = ("tunnel", tunnel.to_string());
            let rule = "must be an address at which other hosts can reach this host";
            return Err(OptionsError::Refused { option, value, rule });
        }
        if let Some(vxlan) = self.vxlan.filter(|vxlan| *vxlan == 0 || self.tunnel.is_none()) {
            let (option, value) = ("vxlan", vxlan.to_string());
            let rule = "must be 1 to 65,535, and requires `tunnel`";
            return Err(OptionsError::Refused { option, value, rule });
        }
        for (name, uplink) in &self.uplinks {
            word("uplinks", name)?;
            uplink.check(name)?;
        }
        match &self.publish_namespace {
            Some(namespace) => absolute("publish_namespace", namespace),
            None => Ok(()),
        }
    }

    fn limits(&self) -> Limits {
        let (default, size) = (Limits::default(), |it: NonZeroU32| it.get() as usize);
        Limits {
            connections: self.container_connections.map_or(default.connections, size),
            buffer_bytes: self
                .container_buffers_mib
                .map_or(default.buffer_bytes, |it| size(it) << 20),
            threads: self.gateway_threads.into(),
        }
    }
}

impl UplinkOptions {
    fn check(&self, name: &str) -> Result<(), OptionsError> {
        let settings: Vec<&String> =
            [&self.bridge, &self.interface, &self.tap].into_iter().flatten().collect();
        let [setting] = settings.as_slice() else {
            let rule = "must have exactly one of `bridge`, `interface` and `tap`";
            return Err(OptionsError::Refused { option: "uplinks", value: name.to_owned(), rule });
        };
        if (1..=INTERFACE_NAME_MAX).contains(&setting.len()) && !setting.contains(['/', ' ']) {
            return Ok(());
        }
        let rule = "must be the name of a host interface, at most 15 bytes long";
        Err(OptionsError::Refused { option: "uplinks", value: (*setting).clone(), rule })
    }
}

/// Returns the path of the socket on which the switch listens.
pub fn socket(run_directory: &Path) -> PathBuf {
    run_directory.join(SOCKET)
}

/// Runs the switch until `shutdown` completes.
pub async fn run(options: Options, shutdown: impl Future<Output = ()>) -> Result<(), SwitchError> {
    options.validate()?;
    std::fs::create_dir_all(&options.state_directory).map_err(|source| SwitchError::Directory {
        path: options.state_directory.clone(),
        source,
    })?;
    let state_file = SwitchStateFile::load(&options.state_directory)
        .map_err(|(path, source)| SwitchError::Kept { path, source })?;
    // Bind the control socket first: if another switch is running, this one fails before it
    // replaces that switch's NIC sockets.
    let listener = control::bind(&socket(&options.run_directory)).await?;
    let migration_listener = migration::listen(&options.run_directory).await?;
    let mut switch = Switch::start(&options, state_file).await?;
    let writing = actix_rt::spawn(switch.state_file.write());
    let _receiving = switch.datapath.spawn_tunnel_receiver();
    let (rebuilds, mut rebuild_requests) = mpsc::channel(16);
    let _migrating =
        Task::spawn(migration::serve(migration_listener, Arc::clone(&switch.datapath), rebuilds));
    let mut migration_clock = tokio::time::interval(migration::TICK);
    migration_clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut route_clock = tokio::time::interval(KEPT_ROUTES_PERIOD);
    route_clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let generation = switch.state_file.current().generation.0;
    tracing::info!(generation, "switch started with its saved state");
    tokio::pin!(shutdown);
    // Only one node configures the switch, so a new connection replaces the previous connection.
    let mut link: Option<ControlLink> = None;
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => link = admit(stream).await.or(link),
                Err(error) => {
                    tracing::warn!(%error, "switch cannot accept a connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            },
            Some(done) = rebuild_requests.recv() => {
                switch.apply_state();
                // The send fails only if the migration's connection has closed.
                let _ = done.send(());
            }
            _ = migration_clock.tick(), if !switch.datapath.migrations.is_empty() => {
                if switch.datapath.migrations.tick(&switch.state_file.current().state) {
                    switch.apply_state();
                }
            }
            _ = route_clock.tick(), if !switch.datapath.fabric().kept_routes().is_empty() => {
                if switch.gateway.has_unused_routes() {
                    switch.apply_state();
                }
            }
            message = next(&mut link) => {
                if let Err(error) = answer(&mut link, message, &mut switch).await {
                    tracing::warn!(error = with_causes(&error), "connection to the node failed");
                    link = None;
                }
            }
        }
    }
    drop(switch);
    let _written = writing.await;
    tracing::info!("switch stopped; its state remains on disk");
    Ok(())
}

/// All components of the switch, and their network state.
struct Switch {
    state_file: SwitchStateFile,
    tunnel: Option<Arc<Tunnel>>,
    datapath: Arc<Datapath>,
    gateway: Arc<Gateway>,
    /// Obtains DHCP leases. Also owns the uplinks to external networks, so the datapath can use
    /// them only while this field lives.
    dhcp_leases: DhcpLeases,
    info: SwitchInfo,
    /// The error from opening the kernel driver. It is logged and cleared when a VM first needs
    /// that driver.
    kernel_error: Option<io::Error>,
}

impl Switch {
    async fn start(options: &Options, state_file: SwitchStateFile) -> Result<Switch, SwitchError> {
        let tunnel = match options.tunnel {
            Some(address) => Some(
                Tunnel::open(address, &options.state_directory)
                    .await
                    .map_err(|source| SwitchError::Tunnel { address, source })?,
            ),
            None => None,
        };
        let empty = Fabric::new(Arc::default(), None);
        let datapath = Arc::new(Datapath::new(empty, tunnel.clone()));
        let (drivers, kernel_error) = drivers(options, &datapath);
        datapath.set_drivers(drivers);
        let uplinks = Uplinks::open(&options.uplinks, &datapath);
        datapath.set_uplinks(&uplinks);
        let publishing = PublishOptions {
            namespace: options.publish_namespace.clone(),
            own_ports: options.own_ports.clone(),
            serves_when_drained: options.serve_ports_when_drained
                || options.publish_namespace.is_some(),
        };
        let gateway =
            Gateway::new(Arc::clone(&datapath), DnsServer::new(), publishing, options.limits());
        datapath.set_gateway(&gateway);
        let own = tunnel.as_ref().map(|tunnel| tunnel.own());
        let vxlan = options.vxlan.filter(|_| kernel_error.is_none());
        let address = own.map(|own| own.address.ip());
        let info = SwitchInfo {
            switch: own,
            vxlan: address.zip(vxlan).map(SocketAddr::from),
            own_ports: options.own_ports.clone(),
            publish_namespace: options.publish_namespace.clone(),
            has_services: true,
            resets_connections: true,
        };
        let dhcp_leases = DhcpLeases::new(uplinks);
        let mut switch =
            Switch { state_file, tunnel, datapath, gateway, dhcp_leases, info, kernel_error };
        switch.apply_state();
        Ok(switch)
    }

    /// Applies the stored network state to all components.
    fn apply_state(&mut self) {
        let (state, migrations) = (self.state_file.current().state, &self.datapath.migrations);
        let mut fabric = migrations.fabric(&state, self.info.switch, &self.datapath.fabric());
        self.gateway.keep_routes(&mut fabric);
        if let Some(tunnel) = &self.tunnel {
            tunnel.set_peers(fabric.hosts().into_iter().chain(migrations.peers()).collect());
        }
        self.datapath.follow(fabric);
        let fabric = self.datapath.fabric();
        self.gateway.follow(&fabric);
        self.dhcp_leases.follow(&fabric);
        let taps = || fabric.state().cables.keys().map(|socket_id| tap_name(socket_id));
        if let Some(error) = self.kernel_error.take_if(|_| any_exists(taps())) {
            let advice = "run the switch as root, like the node";
            tracing::warn!(%error, advice, "container VMs with taps have no network");
        }
    }

    /// Returns the response to a message from the node. A long response is split into several
    /// messages of bounded size.
    fn answer(&mut self, message: ToSwitch) -> Vec<FromSwitch> {
        let answer = match message {
            ToSwitch::Tell => return self.state_messages(),
            ToSwitch::Count => {
                // The node polls the counters periodically, so use each poll to retry the VMs' NIC
                // sockets that the drivers failed to set up.
                self.datapath.sync_drivers();
                self.count()
            }
            ToSwitch::Introduce => FromSwitch::Reached(self.info.clone()),
            ToSwitch::Change(change) => match self.state_file.apply(*change) {
                Ok(()) => {
                    self.apply_state();
                    self.count()
                }
                Err(reason) => FromSwitch::Refused { reason },
            },
            ToSwitch::ListServices => return self.service_messages(),
            ToSwitch::ChangeServices(update) => {
                self.state_file.apply_services(*update);
                self.apply_state();
                self.count()
            }
            ToSwitch::Release => {
                let (reset, moving) = self.gateway.release();
                FromSwitch::Released { reset, moving }
            }
            ToSwitch::Resume => {
                self.gateway.resume();
                self.count()
            }
            ToSwitch::Lease { word: socket_id, slot } => {
                self.dhcp_leases.answer(&self.datapath.fabric(), socket_id, slot)
            }
        };
        vec![answer]
    }

    fn state_messages(&self) -> Vec<FromSwitch> {
        let Configuration { generation, state } = self.state_file.current();
        let parts = state.changes_since(&Configuration::default());
        let parts = parts.into_iter().map(|part| FromSwitch::Told(Box::new(part)));
        parts.chain([FromSwitch::Holds(generation)]).collect()
    }

    fn service_messages(&self) -> Vec<FromSwitch> {
        let Configuration { generation, state } = self.state_file.current();
        let parts = state.services_since(&ServiceDirectory::default());
        let parts = parts.into_iter().map(|part| FromSwitch::Services(Box::new(part)));
        parts.chain([FromSwitch::Holds(generation)]).collect()
    }

    fn count(&self) -> FromSwitch {
        FromSwitch::Kept {
            generation: self.state_file.current().generation,
            counts: self.datapath.counts(),
        }
    }
}

/// Opens the drivers, starting with the kernel driver, which serves VMs that have tap devices. If
/// the kernel driver is unavailable, also returns its error, which matters only once a VM has a
/// tap.
fn drivers(
    options: &Options,
    datapath: &Arc<Datapath>,
) -> (Vec<Arc<dyn Driver>>, Option<io::Error>) {
    let mut drivers: Vec<Arc<dyn Driver>> = Vec::new();
    let opened = KernelDriver::open(datapath, options.vxlan, &options.uplinks);
    let kernel_error = opened.map(|kernel| drivers.push(kernel)).err();
    if let Some(error) = kernel_error.as_ref().filter(|_| options.vxlan.is_some()) {
        tracing::warn!(%error,
            "kernel forwarding is unavailable; the switch forwards all frames itself");
    }
    drivers.push(SocketDriver::new(nic_socket_directory(&options.run_directory), datapath));
    (drivers, kernel_error)
}

async fn admit(stream: UnixStream) -> Option<ControlLink> {
    match ControlLink::open(stream, &hello()).await {
        Ok(link) => Some(link),
        Err(error) => {
            tracing::warn!(error = with_causes(&error), "switch rejected a peer");
            None
        }
    }
}

async fn next(link: &mut Option<ControlLink>) -> Result<Option<ToSwitch>, ControlError> {
    match link {
        Some(link) => link.receive().await,
        None => std::future::pending().await,
    }
}

async fn answer(
    link: &mut Option<ControlLink>,
    message: Result<Option<ToSwitch>, ControlError>,
    switch: &mut Switch,
) -> Result<(), ControlError> {
    let Some(message) = message? else {
        *link = None;
        return Ok(());
    };
    let Some(link) = link else { return Ok(()) };
    let parts = switch.answer(message);
    // Respond to the node only after the drivers have applied the new network state. The node then
    // starts the container, whose first frame must not be lost.
    switch.datapath.applied().await;
    for part in parts {
        link.send(&part).await?;
    }
    Ok(())
}

#[cfg(test)]
mod parsers;
#[cfg(test)]
mod tests;
