//! The actor's network operations. It configures the switch first, then obtains DHCP leases, and
//! configures the guest last, because the guest uses an address at once.

use super::{RunOrders, VmActor};
use crate::keeper;
use crate::networks::{Networks, nic_socket_spec};
use crate::vm::VmFacts;
use crate::vm::dhcp_leases::NicLeases;
use crate::vm::guest_link::GuestLinkRequest;
use crate::vm::guest_spec::guest_nics;
use crate::vm_settings::VmSettings;
use actix::prelude::*;
use berth_model::availability::HaPolicy;
use berth_model::container::NetworkMode;
use berth_model::{Attachments, ContainerSpec, Fact, NetworkId, Nic};
use berth_node_hypervisor::RunningVm;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Delay between attempts to obtain a DHCP lease.
const RETRY: Duration = Duration::from_secs(10);

/// A run's connections to the switch and to its guest.
#[derive(Clone)]
pub(super) struct NetworkAttachment {
    settings: Arc<VmSettings>,
    networks: Networks,
    facts: VmFacts,
    /// The VM's NIC socket ID. `None` for a simulated VM.
    socket_id: Option<String>,
    attached: watch::Sender<Option<BTreeSet<NetworkId>>>,
}

impl NetworkAttachment {
    fn plug(&self, attachments: &Attachments, leases: &NicLeases) {
        let Some(socket_id) = &self.socket_id else { return };
        self.networks.plug(socket_id, nic_socket_spec(&self.settings, leases.fill(attachments)));
    }

    /// Registers the NICs with the switch and obtains their DHCP leases. The guest starts without
    /// any lease that does not arrive in time.
    async fn join(&self, attachments: &Attachments, leases: &mut NicLeases) {
        self.mark_if_exactly_one(attachments);
        leases.keep(attachments);
        self.plug(attachments, leases);
        self.await_switch().await;
        let missing = leases.missing(attachments);
        let Some(socket_id) = self.socket_id.as_ref().filter(|_| !missing.is_empty()) else {
            return;
        };
        let requests = missing.iter().map(|nic| self.networks.lease(socket_id, nic.slot));
        let granted = join_all(requests).await;
        for (nic, granted) in missing.into_iter().zip(granted) {
            let (container, network) = (self.settings.container, nic.network);
            let Some((address, lease)) = granted else {
                tracing::warn!(%container, %network, "no DHCP server granted a lease");
                continue;
            };
            if leases.add(nic, address, lease) {
                self.report_lease(nic, address).await;
            } else {
                tracing::warn!(%container, %network, %address,
                    "the leased address is not valid for the network");
            }
        }
        self.plug(attachments, leases);
        self.await_switch().await;
    }

    /// Notifies the keeper if the new attachments make the run exactly-one, which happens when it
    /// gets its own address. The keeper must be notified before the address is used.
    fn mark_if_exactly_one(&self, attachments: &Attachments) {
        let mut spec = ContainerSpec::clone(&self.settings.order.spec);
        let before = HaPolicy::of(&spec).promise;
        spec.network = NetworkMode::Attached(Box::new(attachments.clone()));
        if HaPolicy::of(&spec).promise != before
            && let Err(error) = keeper::mark_exactly_one(&self.settings.run_directory)
        {
            let container = self.settings.container;
            tracing::error!(%container, %error, "cannot mark a run as exactly-one for the keeper");
        }
    }

    /// Reports a NIC's DHCP address to the cell, if it differs from the address that the cell has
    /// recorded for the NIC.
    async fn report_lease(&self, nic: &Nic, address: Ipv4Addr) {
        if nic.address != address {
            let VmSettings { container, epoch, .. } = *self.settings;
            let fact = Fact::NicLeased { container, epoch, network: nic.network, address };
            // The send fails only while the node shuts down. The next node process then requests
            // the DHCP lease again.
            drop(self.facts.send(fact).await);
        }
    }

    /// Waits for the switch to serve the VM. A timeout only logs a warning, because a temporarily
    /// unreachable container is better than a failed start.
    async fn await_switch(&self) {
        if let Some(socket_id) = &self.socket_id
            && !self.networks.served(socket_id).await
        {
            let container = self.settings.container;
            tracing::warn!(%container,
                "the switch is not serving a container VM; check that the switch is running");
        }
    }

    /// Builds the `SetNics` request for the guest, and a future that publishes the attached
    /// networks once the guest responds.
    fn set_nics_request(
        &self,
        attachments: &Attachments,
        leases: &NicLeases,
    ) -> (GuestLinkRequest, impl Future<Output = ()> + use<>) {
        let nics = Box::new(guest_nics(&self.settings.order.spec, attachments, leases));
        let (answer, answered) = oneshot::channel::<Vec<u8>>();
        let slots = attachments.nics.iter().map(|nic| (nic.slot, nic.network));
        let (slots, attached) = (slots.collect::<Vec<_>>(), self.attached.clone());
        let publish = async move {
            // The guest link drops the request without a response only if the VM is stopping.
            let Ok(set) = answered.await else { return };
            let attached_slots = slots.into_iter().filter(|(slot, _)| set.contains(slot));
            attached.send_replace(Some(attached_slots.map(|(_, network)| network).collect()));
        };
        (GuestLinkRequest::SetNics { nics, answer }, publish)
    }
}

impl VmActor {
    /// Returns the run's connections to the switch and to its guest, or `None` if the run has no
    /// VM.
    fn attachment(&self) -> Option<NetworkAttachment> {
        let socket_id = self.machine.borrow().as_ref()?.cable();
        Some(NetworkAttachment {
            settings: self.settings.clone(),
            networks: self.networks.clone(),
            facts: self.facts.clone(),
            socket_id,
            attached: self.attached.clone(),
        })
    }

    /// Registers the VM with the switch, using the latest ordered attachments. Returns `None` if
    /// there is no VM or the container has no network attachments.
    pub(super) fn plug(&mut self) -> Option<(NetworkAttachment, Attachments)> {
        let ordered = || self.settings.order.spec.network.attachments().cloned();
        let attachments = self.orders_receiver.borrow().attachments.clone().or_else(ordered)?;
        let attachment = self.attachment()?;
        attachment.plug(&attachments, &self.leases);
        self.attachments = Some(attachments.clone());
        Some((attachment, attachments))
    }

    /// Registers a VM that has migrated to this host with the switch, and then has its guest
    /// announce itself to its neighbours.
    pub(super) fn announce(&mut self, machine: Arc<dyn RunningVm>, context: &mut Context<Self>) {
        let Some((attachment, _)) = self.plug() else { return };
        // Mark the guest's NIC configuration as unknown, because another host configured the NICs.
        self.attachments = None;
        let announce = async move {
            attachment.await_switch().await;
            if let Err(error) = machine.announce().await {
                let container = attachment.settings.container;
                tracing::warn!(%container, %error,
                    "cannot announce a migrated container VM on its networks");
            }
        };
        context.spawn(announce.into_actor(self));
    }

    /// Connects the VM to its networks before the guest is set up. The future yields the DHCP
    /// leases, which the caller stores in `self.leases`. Returns `None` if there is no VM or it has
    /// no network attachments.
    pub(super) fn join(&mut self) -> Option<impl Future<Output = NicLeases> + use<>> {
        let (attachment, attachments) = self.plug()?;
        Some(async move {
            let mut leases = NicLeases::default();
            attachment.join(&attachments, &mut leases).await;
            leases
        })
    }

    /// Sends the NIC configuration. Call this just before the setup message, because the guest
    /// applies it during setup.
    pub(super) fn send_nics(&mut self, context: &mut Context<Self>) {
        let (Some(attachment), Some(attachments)) = (self.attachment(), &self.attachments) else {
            return;
        };
        let (request, publish) = attachment.set_nics_request(attachments, &self.leases);
        self.request(request, context);
        context.spawn(publish.into_actor(self));
    }

    /// Applies the requested network attachments and follows changes.
    pub(super) fn follow_networks(&self, context: &mut Context<Self>) {
        if self.settings.order.spec.network.attachments().is_none() {
            return;
        }
        let machine = self.machine.borrow().clone();
        let (Some(machine), Some(attachment)) = (machine, self.attachment()) else { return };
        let configured =
            self.attachments.clone().map(|configured| (configured, self.leases.clone()));
        let (orders_receiver, requests) = (self.orders_receiver.clone(), self.requests.clone());
        let follow = async move {
            tokio::select! {
                _ = machine.ended() => {}
                () = keep_attached(attachment, configured, orders_receiver, &requests) => {}
            }
        };
        context.spawn(follow.into_actor(self));
    }
}

/// Applies each change of the ordered network attachments in turn, so that the latest takes effect
/// last. Returns when the order channel closes. `configured` is the guest's current attachments, or
/// `None` if an earlier node process set the guest up.
async fn keep_attached(
    attachment: NetworkAttachment,
    mut configured: Option<(Attachments, NicLeases)>,
    mut orders_receiver: watch::Receiver<RunOrders>,
    requests: &mpsc::Sender<GuestLinkRequest>,
) {
    loop {
        let newest = orders_receiver.borrow_and_update().attachments.clone();
        let newest =
            newest.or_else(|| configured.as_ref().map(|(attachments, _)| attachments.clone()));
        let mut has_all_leases = true;
        if let Some(attachments) = newest {
            let mut leases = match &configured {
                Some((_, leases)) => leases.clone(),
                None => NicLeases::of_running(&attachments),
            };
            let is_new = configured.as_ref().is_none_or(|(known, _)| *known != attachments);
            if is_new || !leases.missing(&attachments).is_empty() {
                attachment.join(&attachments, &mut leases).await;
            }
            has_all_leases = leases.missing(&attachments).is_empty();
            let current = (attachments, leases);
            if configured.as_ref() != Some(&current) {
                let (request, publish) = attachment.set_nics_request(&current.0, &current.1);
                if requests.send(request).await.is_err() {
                    return;
                }
                publish.await;
                configured = Some(current);
            }
        }
        let changed = orders_receiver.changed();
        let changed = if has_all_leases {
            Ok(changed.await)
        } else {
            tokio::time::timeout(RETRY, changed).await
        };
        if let Ok(Err(_)) = changed {
            return;
        }
    }
}
