//! The node's client for the switch, which keeps the switch's network state up to date.

use super::state::{RELEASE_PROTOCOL, SERVICES_PROTOCOL};
use super::{Configuration, FromSwitch, NetworkState, SwitchInfo, ToSwitch, hello, socket};
use berth_metrics::node::NodeMetrics;
use berth_model::Generation;
use berth_model::guest::GuestLease;
use berth_model::network::SwitchAddress;
use berth_node_base::control::{ControlError, ControlLink};
use berth_node_base::error_chain::with_causes;
use berth_wire::hello::Hello;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior};

/// Interval for reconnecting to the switch and for polling its counters.
const PERIOD: Duration = Duration::from_secs(1);
/// Interval for polling the switch for pending DHCP leases.
const LEASE_PERIOD: Duration = Duration::from_millis(200);
/// Timeout for each further message while the switch sends its full state.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An address leased from a DHCP server on an external network.
pub type DhcpLease = (Ipv4Addr, GuestLease);

/// A request for a DHCP lease for one NIC. It is cancelled when its receiver is dropped.
pub struct LeaseRequest {
    pub word: String,
    pub slot: u8,
    pub answer: oneshot::Sender<DhcpLease>,
}

/// The last observed status of the switch.
#[derive(Clone, Default)]
pub struct SwitchStatus {
    /// The network state that the switch is using. `None` until the first connection.
    pub uses: Option<Arc<NetworkState>>,
    /// The details that the switch reported about itself. `None` while disconnected.
    pub introduction: Option<SwitchInfo>,
    /// The number of connections that the switch has reset since the host was drained. `None` until it
    /// relays nothing more for the VMs that have left.
    pub connections_reset: Option<u64>,
}

impl SwitchStatus {
    /// The tunnel address at which other hosts' switches reach this switch.
    pub fn address(&self) -> Option<SwitchAddress> {
        self.introduction.as_ref()?.switch
    }
}

/// The state of the node's connection to the switch.
struct SwitchClient {
    desired: watch::Receiver<Option<Arc<NetworkState>>>,
    status: watch::Sender<SwitchStatus>,
    lease_requests: mpsc::UnboundedReceiver<LeaseRequest>,
    /// Requests for DHCP leases that the switch has not granted yet.
    pending_leases: Vec<LeaseRequest>,
    metrics: NodeMetrics,
    /// The last logged connection error, kept to avoid logging it repeatedly.
    last_error: Option<String>,
    /// The protocol version of the connected switch.
    protocol: u16,
    /// The number of connections that were reset since the host was drained.
    reset: u64,
    /// Whether the switch is known to serve published ports.
    is_resumed: bool,
}

/// Keeps the switch in sync with the desired network state, and publishes the switch's status.
/// While the desired state is `None` (not yet known), the switch keeps its current state. Returns
/// when the sender of the desired state is dropped.
pub async fn run_switch_client(
    run_directory: PathBuf,
    desired: watch::Receiver<Option<Arc<NetworkState>>>,
    status: watch::Sender<SwitchStatus>,
    lease_requests: mpsc::UnboundedReceiver<LeaseRequest>,
    metrics: NodeMetrics,
) {
    let path = socket(&run_directory);
    let mut client = SwitchClient {
        desired,
        status,
        lease_requests,
        pending_leases: Vec::new(),
        metrics,
        last_error: None,
        protocol: 0,
        reset: 0,
        is_resumed: false,
    };
    let mut clock = interval(PERIOD);
    loop {
        clock.tick().await;
        let Err(error) = client.run_connection(&path, &mut clock).await else { return };
        let error = with_causes(&error);
        client.drop_abandoned_requests();
        client.metrics.switch_connected.set(0);
        client.status.send_if_modified(|status| status.introduction.take().is_some());
        if client.last_error.as_ref() != Some(&error) {
            tracing::warn!(error, "cannot connect to the switch");
            client.last_error = Some(error);
        }
    }
}

impl SwitchClient {
    /// Drops cancelled DHCP lease requests, which would otherwise pile up while the switch is down.
    fn drop_abandoned_requests(&mut self) {
        while let Ok(request) = self.lease_requests.try_recv() {
            self.pending_leases.push(request);
        }
        self.pending_leases.retain(|request| !request.answer.is_closed());
    }

    /// Connects with the newest protocol version that the switch supports. A link does not reveal
    /// the agreed version, so each attempt offers only one.
    async fn connect(&mut self, path: &Path) -> Result<ControlLink, ControlError> {
        let only = |version| Hello { protocol_min: version, protocol_max: version, ..hello() };
        self.protocol = hello().protocol_max;
        loop {
            match ControlLink::connect(path, &only(self.protocol)).await {
                Err(ControlError::Hello(_)) if self.protocol > hello().protocol_min => {
                    self.protocol -= 1
                }
                connected => return connected,
            }
        }
    }

    async fn run_connection(
        &mut self,
        path: &Path,
        clock: &mut Interval,
    ) -> Result<(), ControlError> {
        let mut link = self.connect(path).await?;
        tracing::info!("connected to the switch");
        self.metrics.switch_connected.set(1);
        (self.last_error, self.is_resumed) = (None, false);
        self.apply_response(link.ask(&ToSwitch::Introduce).await?);
        let mut current = self.poll_status(&mut link).await?;
        let mut lease_clock = interval(LEASE_PERIOD);
        loop {
            let desired = self.desired.borrow_and_update().clone();
            if let Some(state) = desired.filter(|state| *state != current.state) {
                let Some(next) = self.sync_state(&mut link, &current, state).await? else {
                    clock.tick().await;
                    current = self.poll_status(&mut link).await?;
                    continue;
                };
                current = next;
            }
            self.release(&mut link, current.state.is_drained).await?;
            tokio::select! {
                changed = self.desired.changed() => if changed.is_err() {
                    return Ok(());
                },
                Some(request) = self.lease_requests.recv() => self.pending_leases.push(request),
                _ = lease_clock.tick(), if !self.pending_leases.is_empty() => self.poll_leases(&mut link).await?,
                _ = clock.tick() => self.apply_response(link.ask(&ToSwitch::Count).await?),
            }
        }
    }

    /// Sends the switch the differences between its current and the desired network state, in
    /// several messages if needed. Returns `None` if the switch rejects one.
    async fn sync_state(
        &self,
        link: &mut ControlLink,
        current: &Configuration,
        state: Arc<NetworkState>,
    ) -> Result<Option<Configuration>, ControlError> {
        // Send the services first, so that a backend that has migrated away has its new location
        // before its network is removed.
        if self.protocol >= SERVICES_PROTOCOL
            && !Arc::ptr_eq(&state.services, &current.state.services)
        {
            for update in state.services_since(&current.state.services) {
                self.apply_response(link.ask(&ToSwitch::ChangeServices(Box::new(update))).await?);
            }
        }
        let mut generation = current.generation;
        for change in state.changes_since(current) {
            generation = change.generation;
            match link.ask(&ToSwitch::Change(Box::new(change))).await? {
                FromSwitch::Refused { reason } => {
                    tracing::warn!(reason, "the switch rejected the network state");
                    return Ok(None);
                }
                answer @ (FromSwitch::Kept { .. }
                | FromSwitch::Told(_)
                | FromSwitch::Holds(_)
                | FromSwitch::Reached(_)
                | FromSwitch::Leased { .. }
                | FromSwitch::Released { .. }
                | FromSwitch::Services(_)) => self.apply_response(answer),
            }
        }
        self.status.send_modify(|status| status.uses = Some(Arc::clone(&state)));
        Ok(Some(Configuration { generation, state }))
    }

    /// Has the switch of a drained host close its ports and flows, and open the ports after the drain.
    async fn release(
        &mut self,
        link: &mut ControlLink,
        is_drained: bool,
    ) -> Result<(), ControlError> {
        if self.protocol < RELEASE_PROTOCOL {
            return Ok(());
        }
        let was_resumed = std::mem::replace(&mut self.is_resumed, !is_drained);
        let total = if !is_drained {
            if !was_resumed {
                self.apply_response(link.ask(&ToSwitch::Resume).await?);
            }
            self.reset = 0;
            None
        } else if let FromSwitch::Released { reset, moving } = link.ask(&ToSwitch::Release).await? {
            self.reset += reset;
            (moving == 0).then_some(self.reset)
        } else {
            None
        };
        self.status
            .send_if_modified(|it| std::mem::replace(&mut it.connections_reset, total) != total);
        Ok(())
    }

    /// Fetches the switch's current state and generation.
    async fn poll_status(&self, link: &mut ControlLink) -> Result<Configuration, ControlError> {
        let mut state = NetworkState::default();
        let Some(generation) = self.fetch(link, ToSwitch::Tell, &mut state).await? else {
            return Ok(Configuration::default());
        };
        if self.protocol >= SERVICES_PROTOCOL {
            self.fetch(link, ToSwitch::ListServices, &mut state).await?;
        }
        self.record_generation(generation);
        let state = Arc::new(state);
        self.status.send_modify(|status| status.uses = Some(Arc::clone(&state)));
        Ok(Configuration { generation, state })
    }

    /// Adds the parts of the response to `state`, and returns the switch's generation. Returns
    /// `None` after an unexpected response.
    async fn fetch(
        &self,
        link: &mut ControlLink,
        request: ToSwitch,
        state: &mut NetworkState,
    ) -> Result<Option<Generation>, ControlError> {
        let mut answer: FromSwitch = link.ask(&request).await?;
        loop {
            match answer {
                FromSwitch::Told(part) => state.change(*part),
                FromSwitch::Services(part) => Arc::make_mut(&mut state.services).update(*part),
                FromSwitch::Holds(generation) => return Ok(Some(generation)),
                FromSwitch::Kept { .. }
                | FromSwitch::Refused { .. }
                | FromSwitch::Reached(_)
                | FromSwitch::Released { .. }
                | FromSwitch::Leased { .. } => {
                    self.apply_response(answer);
                    return Ok(None);
                }
            }
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, link.receive()).await;
            let next = next.map_err(|_| ControlError::TimedOut("send its full state"))?;
            answer = next?.ok_or(ControlError::ClosedEarly)?;
        }
    }

    /// Polls the switch for the DHCP leases that callers are waiting for.
    async fn poll_leases(&mut self, link: &mut ControlLink) -> Result<(), ControlError> {
        self.pending_leases.retain(|pending| !pending.answer.is_closed());
        let mut at = 0;
        while let Some(LeaseRequest { word, slot, .. }) = self.pending_leases.get(at) {
            let request = ToSwitch::Lease { word: word.clone(), slot: *slot };
            match link.ask(&request).await? {
                FromSwitch::Leased { address, lease } => {
                    // Ignore a send error: the caller may have just cancelled its DHCP lease
                    // request.
                    let _ = self.pending_leases.swap_remove(at).answer.send((address, lease));
                }
                FromSwitch::Refused { .. }
                | FromSwitch::Told(_)
                | FromSwitch::Holds(_)
                | FromSwitch::Kept { .. }
                | FromSwitch::Reached(_)
                | FromSwitch::Released { .. }
                | FromSwitch::Services(_) => at += 1,
            }
        }
        Ok(())
    }

    fn apply_response(&self, answer: FromSwitch) {
        match answer {
            FromSwitch::Holds(generation) => self.record_generation(generation),
            FromSwitch::Kept { generation, counts } => {
                self.record_generation(generation);
                self.metrics.switch_counted(&counts.frames, &counts.dropped);
                let to_gauge = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
                self.metrics.switch_connections.set(to_gauge(counts.connections));
                self.metrics.switch_ports_unserved.set(to_gauge(counts.ports_unserved));
                self.metrics.switch_kernel_networks.set(to_gauge(counts.kernel_networks));
                self.metrics.switch_leases.set(to_gauge(counts.leases));
            }
            FromSwitch::Refused { reason } => {
                tracing::warn!(reason, "the switch rejected a request")
            }
            FromSwitch::Reached(introduction) => {
                let introduction = SwitchInfo {
                    has_services: self.protocol >= SERVICES_PROTOCOL,
                    resets_connections: self.protocol >= RELEASE_PROTOCOL,
                    ..introduction
                };
                self.status.send_modify(|status| status.introduction = Some(introduction));
            }
            // Ignore these here, because they are expected only in response
            // to specific requests.
            FromSwitch::Told(_)
            | FromSwitch::Services(_)
            | FromSwitch::Leased { .. }
            | FromSwitch::Released { .. } => {}
        }
    }

    fn record_generation(&self, generation: Generation) {
        self.metrics.switch_generation.set(i64::try_from(generation.0).unwrap_or(i64::MAX));
    }
}

fn interval(period: Duration) -> Interval {
    let mut clock = tokio::time::interval(period);
    clock.set_missed_tick_behavior(MissedTickBehavior::Skip);
    clock
}
