//! The smoltcp interface and device of one connection.

use crate::datapath::Datapath;
use crate::gateway::packets::{self, Flow};
use berth_model::NetworkId;
use berth_model::network::MTU;
use smoltcp::iface::{Config, Interface};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant as Moment;
use smoltcp::wire::{HardwareAddress, IpAddress, IpCidr, TcpSeqNumber};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Exchanges packets between the user-space TCP stack and one guest.
pub struct GuestDevice {
    datapath: Arc<Datapath>,
    network: NetworkId,
    guest: Ipv4Addr,
    /// The packet that the interface receives next.
    pub received: Option<Vec<u8>>,
    /// The end of the data that has been sent.
    sent_end: Option<TcpSeqNumber>,
    /// Set when data is sent again.
    pub has_retransmitted: bool,
}

/// The receive token of [`GuestDevice`].
pub struct ReceiveToken(Vec<u8>);

/// The transmit token of [`GuestDevice`].
pub struct TransmitToken<'a>(&'a mut GuestDevice);

impl GuestDevice {
    /// Creates a device, and an interface that owns the flow's remote address.
    pub fn with_interface(datapath: &Arc<Datapath>, flow: &Flow) -> (GuestDevice, Interface) {
        let mut device = GuestDevice {
            datapath: Arc::clone(datapath),
            network: flow.network,
            guest: flow.guest_ipv4(),
            received: None,
            sent_end: None,
            has_retransmitted: false,
        };
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = rand::random();
        let mut interface = Interface::new(config, &mut device, Moment::ZERO);
        interface.update_ip_addrs(|addresses| {
            let prefix = if flow.remote.is_ipv4() { 32 } else { 128 };
            let address = IpCidr::new(IpAddress::from(flow.remote.ip()), prefix);
            addresses.push(address).expect("there is room for one address");
        });
        (device, interface)
    }

    pub fn datapath(&self) -> &Datapath {
        &self.datapath
    }

    fn send(&mut self, packet: &[u8]) {
        // A keepalive or window probe has one byte.
        if let Some(segment) = packets::segment(packet).filter(|it| it.payload().len() > 1) {
            let end = segment.seq_number() + segment.payload().len();
            match self.sent_end {
                Some(sent_end) if end <= sent_end => self.has_retransmitted = true,
                Some(_) | None => self.sent_end = Some(end),
            }
        }
        self.datapath.to_guest(self.network, self.guest, packet);
    }
}

impl Device for GuestDevice {
    type RxToken<'a> = ReceiveToken;
    type TxToken<'a> = TransmitToken<'a>;

    fn receive(&mut self, _: Moment) -> Option<(ReceiveToken, TransmitToken<'_>)> {
        let packet = self.received.take()?;
        Some((ReceiveToken(packet), TransmitToken(self)))
    }

    fn transmit(&mut self, _: Moment) -> Option<TransmitToken<'_>> {
        Some(TransmitToken(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = usize::from(MTU);
        // Skip checksum verification: packets arrive through memory or an authenticated tunnel.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl RxToken for ReceiveToken {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, take: F) -> R {
        take(&self.0)
    }
}

impl TxToken for TransmitToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut packet = vec![0; length];
        let filled = fill(&mut packet);
        self.0.send(&packet);
        filled
    }
}
