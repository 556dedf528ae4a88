//! The source's side of a migration: it mirrors the VM's frames, and then forwards them.
//!
//! A VM that has left keeps its NIC socket in the fabric. Frames for it go to the target, and
//! frames that the target relays are handled as if the VM had sent them here.

use super::message::{Message, VmTag};
use super::{Backlog, Completion, Mirror, SentFrame, conflicts, locations};
use crate::datapath::Datapath;
use crate::state::{NetworkState, NicSocketSpec};
use crate::tunnel::Tunnel;
use crate::{fabric, offload};
use berth_model::HostId;
use berth_model::network::{Nic, SwitchAddress};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Time for which frames are still forwarded after this host's directory has the new location. It
/// covers hosts that get their directories later, and the target's relaying.
const LINGER: Duration = Duration::from_secs(2);

pub struct Departure {
    pub socket_id: String,
    pub vm: NicSocketSpec,
    pub mirror: Arc<Mirror>,
    /// The target's switch, once the directory lists it.
    pub target: Option<SwitchAddress>,
    /// Notified when the target accepts the offer.
    pub accepted: Arc<Notify>,
    to: HostId,
    tunnel: Arc<Tunnel>,
    backlog: Box<dyn Backlog>,
    phase: Phase,
    /// The latest state whose directory placed the VM on this host.
    before: Arc<NetworkState>,
}

#[derive(Clone, Copy)]
enum Phase {
    Offered,
    Accepted,
    /// The VM is paused, and may still resume on either host.
    Mirroring,
    Left(Completion),
}

impl Departure {
    /// Starts recording the frames of a local VM that is about to migrate to the host `to`.
    pub fn begin(datapath: &Datapath, socket_id: &str, to: HostId) -> io::Result<Departure> {
        let before = Arc::clone(datapath.fabric().state());
        let (Some(vm), Some(tunnel)) = (before.cables.get(socket_id), datapath.tunnel()) else {
            return Err(io::Error::other("the switch does not connect the VM to other hosts"));
        };
        let mirror = Arc::default();
        Ok(Departure {
            socket_id: socket_id.to_owned(),
            vm: vm.clone(),
            backlog: datapath.mirror(socket_id, &mirror)?,
            mirror,
            target: None,
            accepted: Arc::default(),
            to,
            tunnel: Arc::clone(tunnel),
            phase: Phase::Offered,
            before,
        })
    }

    pub fn accept(&mut self, host: &SwitchAddress) {
        if self.target.as_ref() == Some(host) && matches!(self.phase, Phase::Offered) {
            self.phase = Phase::Accepted;
            self.accepted.notify_one();
        }
    }

    /// Starts mirroring to the target. The VM has been paused for `pause`.
    pub fn pause(&mut self, pause: Duration) {
        let (Phase::Accepted, Some(target)) = (self.phase, self.target) else { return };
        let (tunnel, tag) = (Arc::clone(&self.tunnel), VmTag::of(self.vm.container));
        let send = move |mut frame: Vec<u8>| {
            let slot = fabric::slot(&frame);
            if fabric::untag(&mut frame).is_ok() {
                Message::Frame { slot, frame }.send(&tunnel, &target, tag);
            }
        };
        let sink = move |frame| match frame {
            SentFrame::Plain(frame) => send(frame),
            // The guest would drop a malformed frame too.
            SentFrame::WithVnetHeader(read) => offload::segment(&read, &send).unwrap_or(()),
        };
        self.backlog.measure(Box::new(|unread| self.mirror.start(unread, pause, Box::new(sink))));
        self.phase = Phase::Mirroring;
    }

    /// Records that the VM runs on the target.
    pub fn leave(&mut self) {
        if matches!(self.phase, Phase::Mirroring) {
            self.phase = Phase::Left(Completion::now());
        }
    }

    pub fn has_left(&self) -> bool {
        matches!(self.phase, Phase::Left(_))
    }

    /// Returns the NIC socket and slot, if the target has relayed this frame from the VM.
    pub fn sender(
        &self,
        host: &SwitchAddress,
        network: [u8; 16],
        frame: &[u8],
    ) -> Option<(&str, u8)> {
        if self.target.as_ref() != Some(host) || matches!(self.phase, Phase::Offered) {
            return None;
        }
        let is_sender = |nic: &&Nic| {
            nic.network.as_bytes().starts_with(&network) && frame.get(6..12) == Some(&nic.mac[..])
        };
        Some((&self.socket_id, self.vm.nics.iter().find(is_sender)?.slot))
    }

    /// Follows the node's state. Returns `false` if another VM has taken this VM's place.
    pub fn follow(&mut self, state: &Arc<NetworkState>, own: Option<SwitchAddress>) -> bool {
        if let Some(vm) = state.cables.get(&self.socket_id) {
            self.vm = vm.clone();
        }
        if locations(state, &self.vm).any(|at| Some(at) == own) {
            self.before = Arc::clone(state);
        } else if let Phase::Left(completion) = &mut self.phase {
            completion.settle();
        }
        let is_reassigned = |nic: &Nic| {
            let entry = state.directory.neighbours.get(&(nic.network, nic.address));
            entry.is_some_and(|it| it.container != self.vm.container)
        };
        let mut others = state.cables.iter().filter(|(id, _)| **id != self.socket_id);
        !self.vm.nics.iter().any(is_reassigned) && !others.any(|(_, vm)| conflicts(vm, &self.vm))
    }

    /// If the VM has left, adds its NIC socket to `state`, places it on the target, and restores
    /// the networks and hosts that the directory dropped with it. Returns whether the VM has left.
    pub fn extend(&self, state: &mut Arc<NetworkState>, own: Option<SwitchAddress>) -> bool {
        let Some(target) = self.target.filter(|_| self.has_left()) else { return false };
        let NetworkState { cables, directory, .. } = Arc::make_mut(state);
        cables.insert(self.socket_id.clone(), self.vm.clone());
        let before = &self.before.directory;
        for nic in &self.vm.nics {
            let id = nic.network;
            if let Some(network) = before.networks.get(&id)
                && !directory.networks.contains_key(&id)
            {
                directory.networks.insert(id, network.clone());
                let all = (id, Ipv4Addr::UNSPECIFIED)..=(id, Ipv4Addr::BROADCAST);
                let members = before.neighbours.range(all);
                directory.neighbours.extend(members.map(|(key, it)| (*key, it.clone())));
            }
            let neighbour = directory.neighbours.get_mut(&(id, nic.address)).map(|it| &mut it.at);
            let ports = directory.ports.values_mut();
            let ports = ports.filter(|port| (port.network, port.address) == (id, nic.address));
            let places = ports.map(|port| &mut port.at).chain(neighbour);
            places.filter(|at| Some(**at) == own).for_each(|at| *at = target);
        }
        for (host, at) in &before.hosts {
            directory.hosts.entry(*host).or_insert(*at);
        }
        for (host, addresses) in &before.addresses {
            directory.addresses.entry(*host).or_insert_with(|| addresses.clone());
        }
        true
    }

    /// Sends the offer while it is unanswered. Returns `false` once the departure has expired.
    pub fn tick(&mut self, state: &NetworkState) -> bool {
        match self.phase {
            Phase::Offered => {
                self.target = state.directory.hosts.get(&self.to).copied();
                self.send(&Message::Offer);
                true
            }
            Phase::Left(completion) if completion.is_older_than(LINGER) => {
                for nic in self.vm.nics.iter().filter(|nic| !is_listed(state, nic)) {
                    self.send(&Message::Released { slot: nic.slot });
                }
                false
            }
            Phase::Accepted | Phase::Mirroring | Phase::Left(_) => true,
        }
    }

    fn send(&self, message: &Message) {
        if let Some(target) = &self.target {
            message.send(&self.tunnel, target, VmTag::of(self.vm.container));
        }
    }
}

/// Whether the directory has a route to the NIC, which the gateway needs to keep its flows.
fn is_listed(state: &NetworkState, nic: &Nic) -> bool {
    let key = (nic.network, nic.address);
    state.directory.neighbours.contains_key(&key)
        || state.directory.ports.values().any(|port| (port.network, port.address) == key)
}
