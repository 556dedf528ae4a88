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
    asked: BTreeMap<(String, u8), DhcpLeaseRequest>,
}

/// One DHCP request in progress.
struct DhcpLeaseRequest {
    network: NetworkId,
    answer: oneshot::Receiver<Option<DhcpLeaseStatus>>,
    _task: Task,
}

impl DhcpLeases {
    pub fn new(uplinks: Arc<Uplinks>) -> DhcpLeases {
        DhcpLeases { uplinks, asked: BTreeMap::new() }
    }

    /// Cancels the requests of NICs that were removed or replaced by a NIC on another network.
    pub fn follow(&mut self, fabric: &Fabric) {
        self.asked.retain(|(word, slot), asked| {
            fabric.gate(word, *slot).is_some_and(|gate| gate.nic.0 == asked.network)
        });
        self.uplinks.follow(fabric);
    }

    pub fn answer(&mut self, fabric: &Fabric, word: String, slot: u8) -> FromSwitch {
        let refused = |reason: &str| FromSwitch::Refused { reason: reason.to_owned() };
        let key = (word, slot);
        let Some(asked) = self.asked.get_mut(&key) else {
            let Some(asked) = self.ask(fabric, &key.0, slot) else {
                return refused("this NIC does not use DHCP");
            };
            self.asked.insert(key, asked);
            return refused("DHCP request in progress");
        };
        let leased = match asked.answer.try_recv() {
            Err(TryRecvError::Empty) => return refused("DHCP request in progress"),
            Ok(leased) => leased,
            Err(TryRecvError::Closed) => None,
        };
        // Forget the result, so that another request starts a new DHCP exchange.
        self.asked.remove(&key);
        match leased {
            Some((address, lease)) => FromSwitch::Leased { address, lease },
            None => refused("no DHCP server granted a lease"),
        }
    }

    fn ask(&self, fabric: &Fabric, word: &str, slot: u8) -> Option<DhcpLeaseRequest> {
        let cable = fabric.state().cables.get(word)?;
        let nic = cable.nics.iter().find(|nic| nic.slot == slot)?;
        let outer = fabric.network_of(nic)?.outer.as_ref().filter(|outer| outer.dhcp)?;
        let (uplink, mac) = (outer.uplink.clone(), nic.mac);
        let wanted = Some(nic.address).filter(|address| !address.is_unspecified());
        let (tell, answer) = oneshot::channel();
        let uplinks = Arc::clone(&self.uplinks);
        let task = Task::spawn(async move {
            // The receiver is dropped if the VM was removed.
            let _ = tell.send(uplinks.lease(&uplink, mac, wanted).await);
        });
        Some(DhcpLeaseRequest { network: nic.network, answer, _task: task })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::Datapath;
    use crate::fabric::tests::{cable, nic, told};
    use crate::state::NetworkState;
    use berth_model::Nic;
    use berth_model::network::ExternalNetwork;
    use std::time::Duration;

    #[actix_rt::test]
    async fn who_asks_first_makes_the_switch_ask_and_who_asks_again_hears_what_came() {
        let outer = ExternalNetwork { uplink: "lan".into(), dhcp: true, dns: vec![] };
        let nic = Nic { found: Some(Arc::new(told(1, Some(outer)))), ..nic(1, 2, 0) };
        let mut state = NetworkState::default();
        state.cables.insert("a".into(), cable(vec![nic]));
        let fabric = Fabric::new(Arc::new(state), None);
        let wires = Arc::new(Datapath::new(Fabric::new(Arc::default(), None), None));
        // No uplinks are configured, so every DHCP exchange fails.
        let mut lending = DhcpLeases::new(Uplinks::open(&BTreeMap::new(), &wires));
        let mut ask = |word: &str| {
            let answer = lending.answer(&fabric, word.to_owned(), 0);
            let FromSwitch::Refused { reason } = answer else { panic!("{answer:?}") };
            reason
        };
        assert_eq!(ask("b"), "this NIC does not use DHCP");
        for _ in 0..2 {
            assert_eq!(ask("a"), "DHCP request in progress");
            let heard = async {
                loop {
                    tokio::task::yield_now().await;
                    let heard = ask("a");
                    if heard != "DHCP request in progress" {
                        return heard;
                    }
                }
            };
            let heard = tokio::time::timeout(Duration::from_secs(20), heard).await.unwrap();
            assert_eq!(heard, "no DHCP server granted a lease");
        }
    }
}
