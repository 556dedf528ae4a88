//! Flow notices between gateways. After a guest migrates, the old gateway reports to the new host
//! which flows it still handles. Notices use a private frame type that guests never receive.
//!
//! ```text
//!  host 1: holds the guest's connections ── guest migrates ──► notice: flows of host 1
//!  host 2: forwards the guest's packets of those flows to host 1 ◄──┘
//! ```
//!
//! Without a notice, the guest's first packet would open a new flow from a different host address.
//! A lost notice is not resent. The gateway's next keep-alive probe to the guest has the same
//! effect, only later.

use super::Gateway;
use super::packets::{Flow, FlowProtocol};
use crate::datapath::Datapath;
use berth_model::NetworkId;
use berth_model::network::{GATEWAY_MAC, MTU, SwitchAddress};
use berth_wire::codec;
use smoltcp::wire::{ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol};
use std::net::SocketAddr;

/// EtherType of the frames in which a gateway announces a migrated guest's open flows to the
/// guest's new host. Both the source and destination MAC are [`GATEWAY_MAC`].
pub const NOTICE_ETHERTYPE: u16 = 0x88b5;
/// EtherType of the same frames for flows that the gateway has closed.
pub const WITHDRAWAL_ETHERTYPE: u16 = 0x88b7;
/// Maximum number of flows that one frame announces to another gateway. An encoded flow takes at
/// most 41 bytes.
const FLOWS_MAX: usize = 32;

/// A flow as announced to another gateway: the protocol, the guest's socket address and the remote
/// socket address.
type AnnouncedFlow = (FlowProtocol, SocketAddr, SocketAddr);

impl Gateway {
    /// Handles a notice in which `host`'s gateway lists the flows that it still owns for a guest
    /// that migrated here. `notice` is the frame's payload. Never blocks.
    pub fn receive_notice(&self, host: &SwitchAddress, network: NetworkId, notice: &[u8]) {
        for flow in read(network, notice) {
            if self.flows.give_up(&flow) {
                self.return_paths.record(flow, host);
            }
        }
    }

    /// Handles a notice in which `host`'s gateway lists flows that it has closed.
    pub fn receive_withdrawal(&self, host: &SwitchAddress, network: NetworkId, notice: &[u8]) {
        let flows = read(network, notice).filter(|it| self.return_paths.holder(it) == Some(*host));
        flows.for_each(|flow| self.return_paths.remove(&flow));
    }
}

/// Notifies the gateway of `host` that this gateway has closed `flow`.
pub fn withdraw(datapath: &Datapath, host: &SwitchAddress, flow: Flow) {
    frames(WITHDRAWAL_ETHERTYPE, &[flow])
        .for_each(|frame| datapath.to_host(host, flow.network, frame));
}

/// Notifies the gateway of `host` that this gateway owns `flows`.
pub fn announce(datapath: &Datapath, host: &SwitchAddress, network: NetworkId, flows: &[Flow]) {
    for frame in frames(NOTICE_ETHERTYPE, flows) {
        datapath.to_host(host, network, frame);
    }
}

/// Builds a frame from one gateway to another.
pub fn frame(ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; ETHERNET_HEADER_LEN + payload.len()];
    let mut frame = EthernetFrame::new_unchecked(bytes.as_mut_slice());
    frame.set_src_addr(EthernetAddress(GATEWAY_MAC));
    frame.set_dst_addr(EthernetAddress(GATEWAY_MAC));
    frame.set_ethertype(EthernetProtocol::Unknown(ethertype));
    frame.payload_mut().copy_from_slice(payload);
    bytes
}

fn frames(ethertype: u16, flows: &[Flow]) -> impl Iterator<Item = Vec<u8>> {
    // Announce only TCP and UDP flows to the guest's new host. Ping flows are not worth preserving.
    let announced = flows.iter().filter(|flow| flow.kind != FlowProtocol::Echo);
    let announced: Vec<AnnouncedFlow> =
        announced.map(|flow| (flow.kind, flow.guest, flow.remote)).collect();
    let notices: Vec<_> = announced.chunks(FLOWS_MAX).map(|flows| codec::encode(&flows)).collect();
    notices.into_iter().map(move |notice| frame(ethertype, &notice))
}

/// Decodes a flow notice. An unreadable notice, such as a newer switch may send, yields no flows.
fn read(network: NetworkId, notice: &[u8]) -> impl Iterator<Item = Flow> {
    let announced: Vec<AnnouncedFlow> = codec::decode(notice, usize::from(MTU)).unwrap_or_default();
    announced.into_iter().map(move |(kind, guest, remote)| Flow { kind, network, guest, remote })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: NetworkId = NetworkId::from_bytes([1; 32]);

    #[test]
    fn flow_notices_round_trip_and_fit_mtu() {
        let flow = |port: u16| {
            let guest = SocketAddr::new("fd00:1::ac12:2".parse().unwrap(), port);
            let remote = SocketAddr::new("2001:db8::9".parse().unwrap(), 65_535);
            Flow { kind: FlowProtocol::Tcp, network: NETWORK, guest, remote }
        };
        let flows: Vec<Flow> = (60_000..60_100).map(flow).collect();
        let ping = Flow { kind: FlowProtocol::Echo, ..flows[0] };
        let frames: Vec<_> =
            frames(NOTICE_ETHERTYPE, &[flows.clone(), vec![ping]].concat()).collect();
        assert_eq!(frames.len(), 4);
        let read = frames.iter().flat_map(|frame| {
            assert!(frame.len() <= ETHERNET_HEADER_LEN + usize::from(MTU));
            read(NETWORK, &frame[ETHERNET_HEADER_LEN..])
        });
        assert_eq!(read.collect::<Vec<_>>(), flows);
    }

    #[test]
    fn arbitrary_notices_are_parsed_or_ignored() {
        let flow =
            (FlowProtocol::Udp, "172.18.0.2:9".parse().unwrap(), "192.0.2.1:53".parse().unwrap());
        let seed = codec::encode::<Vec<AnnouncedFlow>>(&vec![flow]);
        berth_fuzz::Fuzz::new([seed]).run(|input| {
            let read: Vec<Flow> = read(NETWORK, input).collect();
            if read.is_empty() { Err("nothing") } else { Ok(read.len()) }
        });
    }
}
