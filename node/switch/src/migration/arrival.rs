//! The target's side of a migration: it connects the VM before it resumes, and relays its frames
//! through the source.
//!
//! Other switches accept a VM's frames only from the host that their directories name. Until they
//! have the new location, that is the source.

use super::message::{Message, VmTag};
use super::mirror::FRAMES_MAX;
use super::{Completion, Received, conflicts, locations};
use crate::fabric::{self, Fabric, MigrationRole};
use crate::state::{NetworkState, NicSocketSpec};
use crate::tunnel::Tunnel;
use berth_model::HostId;
use berth_model::network::SwitchAddress;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Time for which frames are still relayed after this host's directory has the new location. It
/// covers hosts that get their directories later.
const RELAY_LINGER: Duration = Duration::from_secs(1);
/// Time for which the source's messages are still accepted. It outlasts the source's forwarding.
const LINGER: Duration = Duration::from_secs(5);

pub struct Arrival {
    pub socket_id: String,
    /// The source's switch, once it has offered to mirror and relay frames.
    pub source: Option<SwitchAddress>,
    /// The switches that have sent frames for the VM directly to this host.
    pub informed: BTreeSet<SwitchAddress>,
    vm: NicSocketSpec,
    from: HostId,
    /// Whether the fabric needs the VM added, because the node has not plugged it in yet.
    is_standby: bool,
    phase: Phase,
}

enum Phase {
    /// Mirrored frames are held, because QEMU may discard frames that it reads before it resumes.
    Waiting(Vec<Vec<u8>>),
    Resumed(Completion),
}

impl Arrival {
    pub fn new(socket_id: String, vm: NicSocketSpec, from: HostId) -> Arrival {
        let (informed, phase) = (BTreeSet::new(), Phase::Waiting(Vec::new()));
        Arrival { socket_id, source: None, informed, vm, from, is_standby: true, phase }
    }

    pub fn receive(
        &mut self,
        (fabric, tunnel): (&Fabric, &Tunnel),
        host: SwitchAddress,
        message: Message,
    ) -> Received {
        if message == Message::Offer
            && fabric.state().directory.hosts.get(&self.from) == Some(&host)
        {
            self.source = Some(host);
            Message::Accept.send(tunnel, &host, VmTag::of(self.vm.container));
        }
        let nic = |slot| self.vm.nics.iter().find(|nic| nic.slot == slot);
        match message {
            _ if self.source != Some(host) => Received::Nothing,
            Message::Frame { slot, frame } if nic(slot).is_some() => {
                let frame = fabric::tagged(&frame, slot);
                match &mut self.phase {
                    Phase::Resumed(_) => return Received::ToVm(self.socket_id.clone(), frame),
                    Phase::Waiting(held) if held.len() < FRAMES_MAX => held.push(frame),
                    Phase::Waiting(_) => {}
                }
                Received::Nothing
            }
            Message::Released { slot } => {
                nic(slot).cloned().map_or(Received::Nothing, Received::Released)
            }
            Message::Frame { .. } | Message::Offer | Message::Accept => Received::Nothing,
        }
    }

    /// Records that the VM runs here, and returns the held frames.
    pub fn resume(&mut self) -> Vec<Vec<u8>> {
        match std::mem::replace(&mut self.phase, Phase::Resumed(Completion::now())) {
            Phase::Waiting(held) => held,
            Phase::Resumed(_) => Vec::new(),
        }
    }

    pub fn has_resumed(&self) -> bool {
        matches!(self.phase, Phase::Resumed(_))
    }

    /// Returns the source while frames must be relayed through it.
    pub fn relay(&self) -> Option<SwitchAddress> {
        self.source.filter(|_| !self.is_older_than(RELAY_LINGER))
    }

    pub fn has_expired(&self) -> bool {
        self.is_older_than(LINGER)
    }

    /// Follows the node's state.
    pub fn follow(&mut self, state: &NetworkState) {
        if let Some(vm) = state.cables.get(&self.socket_id) {
            (self.vm, self.is_standby) = (vm.clone(), false);
        }
        if let Phase::Resumed(completion) = &mut self.phase
            && !locations(state, &self.vm).any(|at| Some(at) == self.source)
        {
            completion.settle();
        }
    }

    /// Adds the VM to `state` if the node has not plugged it in yet. Returns its role there.
    pub fn extend(&self, state: &mut Arc<NetworkState>) -> MigrationRole {
        if !self.is_standby || state.cables.values().any(|other| conflicts(other, &self.vm)) {
            return MigrationRole::Arrived;
        }
        Arc::make_mut(state).cables.insert(self.socket_id.clone(), self.vm.clone());
        MigrationRole::Standby
    }

    fn is_older_than(&self, period: Duration) -> bool {
        matches!(&self.phase, Phase::Resumed(completion) if completion.is_older_than(period))
    }
}
