//! Obtains DHCP leases on external networks for local container VMs, at the node's request.
//!
//! Every request gets an immediate response. The first request starts the DHCP exchange, and the
//! node polls for the result.
//!
//! [`Uplinks`] talks to the servers. Guests renew their own leases.

use super::datapath::Task;
use super::external::Uplinks;
use super::fabric::Fabric;
use super::state::FromSwitch;
use berth_model::NetworkId;
use berth_model::guest::GuestLease;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::sync::oneshot::{self, error::TryRecvError};

type DhcpLeaseStatus = (Ipv4Addr, GuestLease);

/// The DHCP requests in progress.
pub struct DhcpLeases {
    uplinks: Arc<Uplinks>,
    /// Keyed by NIC socket id and NIC slot.
    pending: BTreeMap<(String, u8), DhcpLeaseRequest>,
}

/// One DHCP request in progress.
struct DhcpLeaseRequest {
    network: NetworkId,
    answer: oneshot::Receiver<Option<DhcpLeaseStatus>>,
    _task: Task,
}

impl DhcpLeases {
    pub fn new(uplinks: Arc<Uplinks>) -> DhcpLeases {
        DhcpLeases { uplinks, pending: BTreeMap::new() }
    }

    /// Cancels the requests of NICs that were removed or replaced by a NIC on another network.
    pub fn follow(&mut self, fabric: &Fabric) {
        self.pending.retain(|(socket_id, slot), pending| {
            fabric
                .nic_policy(socket_id, *slot)
                .is_some_and(|policy| policy.nic.0 == pending.network)
        });
        self.uplinks.follow(fabric);
    }

    pub fn answer(&mut self, fabric: &Fabric, socket_id: String, slot: u8) -> FromSwitch {
        let refused = |reason: &str| FromSwitch::Refused { reason: reason.to_owned() };
        let key = (socket_id, slot);
        let Some(pending) = self.pending.get_mut(&key) else {
            let Some(pending) = self.start_request(fabric, &key.0, slot) else {
                return refused("this NIC does not use DHCP");
            };
            self.pending.insert(key, pending);
            return refused("DHCP request in progress");
        };
        let leased = match pending.answer.try_recv() {
            Err(TryRecvError::Empty) => return refused("DHCP request in progress"),
            Ok(leased) => leased,
            Err(TryRecvError::Closed) => None,
        };
        // Remove the finished DHCP request, so that the node's next request for this NIC starts a
        // new exchange.
        self.pending.remove(&key);
        match leased {
            Some((address, lease)) => FromSwitch::Leased { address, lease },
            None => refused("no DHCP server granted a lease"),
        }
    }

    fn start_request(
        &self,
        fabric: &Fabric,
        socket_id: &str,
        slot: u8,
    ) -> Option<DhcpLeaseRequest> {
        let nic_socket = fabric.state().cables.get(socket_id)?;
        let nic = nic_socket.nics.iter().find(|nic| nic.slot == slot)?;
        let external = fabric.network_of(nic)?.outer.as_ref().filter(|external| external.dhcp)?;
        let (uplink, mac) = (external.uplink.clone(), nic.mac);
        let wanted = Some(nic.address).filter(|address| !address.is_unspecified());
        let (sender, answer) = oneshot::channel();
        let uplinks = Arc::clone(&self.uplinks);
        let task = Task::spawn(async move {
            // Ignore a send error: it means that the VM was removed and no longer needs the DHCP
            // lease.
            let _ = sender.send(uplinks.lease(&uplink, mac, wanted).await);
        });
        Some(DhcpLeaseRequest { network: nic.network, answer, _task: task })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::Datapath;
    use crate::fabric::tests::{directory_network, nic, nic_socket};
    use crate::state::NetworkState;
    use berth_model::Nic;
    use berth_model::network::ExternalNetwork;
    use std::time::Duration;

    #[actix_rt::test]
    async fn first_request_starts_dhcp_and_later_requests_poll_result() {
        let external = ExternalNetwork { uplink: "lan".into(), dhcp: true, dns: vec![] };
        let nic =
            Nic { found: Some(Arc::new(directory_network(1, Some(external)))), ..nic(1, 2, 0) };
        let mut state = NetworkState::default();
        state.cables.insert("a".into(), nic_socket(vec![nic]));
        let fabric = Fabric::new(Arc::new(state), None);
        let datapath = Arc::new(Datapath::new(Fabric::new(Arc::default(), None), None));
        // No uplinks are configured, so every DHCP exchange fails.
        let mut leases = DhcpLeases::new(Uplinks::open(&BTreeMap::new(), &datapath));
        let mut ask = |socket_id: &str| {
            let answer = leases.answer(&fabric, socket_id.to_owned(), 0);
            let FromSwitch::Refused { reason } = answer else { panic!("{answer:?}") };
            reason
        };
        assert_eq!(ask("b"), "this NIC does not use DHCP");
        for _ in 0..2 {
            assert_eq!(ask("a"), "DHCP request in progress");
            let reported = async {
                loop {
                    tokio::task::yield_now().await;
                    let reported = ask("a");
                    if reported != "DHCP request in progress" {
                        return reported;
                    }
                }
            };
            let reported = tokio::time::timeout(Duration::from_secs(20), reported).await.unwrap();
            assert_eq!(reported, "no DHCP server granted a lease");
        }
    }
}
