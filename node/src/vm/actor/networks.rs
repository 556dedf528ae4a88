//! The actor's network operations. It configures the switch first, then obtains DHCP leases, and
//! configures the guest last, because the guest uses an address at once.

use super::{RunOrders, VmActor};
use crate::keeper;
use crate::networks::Networks;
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
use berth_node_switch::NicSocketSpec;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Between attempts to get an address.
const RETRY: Duration = Duration::from_secs(10);

/// A run's connections to the switch and to its guest.
#[derive(Clone)]
pub(super) struct NetworkAttachment {
    settings: Arc<VmSettings>,
    networks: Networks,
    facts: VmFacts,
    /// A simulated machine has none.
    cable: Option<String>,
    attached: watch::Sender<Option<BTreeSet<NetworkId>>>,
}

impl NetworkAttachment {
    fn plug(&self, attachments: &Attachments, leases: &NicLeases) {
        let Some(word) = &self.cable else { return };
        // What is no address cannot be asked; the API refuses it.
        let dns = self.settings.order.spec.dns.iter().filter_map(|dns| dns.parse().ok());
        let Attachments { nics, ports, .. } = leases.fill(attachments);
        let container = self.settings.container;
        self.networks.plug(word, NicSocketSpec { container, nics, dns: dns.collect(), ports });
    }

    /// Has the switch serve these NICs, and servers give them addresses. The guest begins without
    /// what does not come in time.
    async fn join(&self, attachments: &Attachments, leases: &mut NicLeases) {
        self.guard(attachments);
        leases.keep(attachments);
        self.plug(attachments, leases);
        self.await_switch().await;
        let missing = leases.missing(attachments);
        let Some(word) = self.cable.as_ref().filter(|_| !missing.is_empty()) else { return };
        let asked = missing.iter().map(|nic| self.networks.lease(word, nic.slot));
        let lent = join_all(asked).await;
        for (nic, lent) in missing.into_iter().zip(lent) {
            let (container, network) = (self.settings.container, nic.network);
            let Some((address, lease)) = lent else {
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

    /// Notifies the keeper if the new attachments make the run exactly-one, as an address of its
    /// own does. The keeper must learn this first.
    fn guard(&self, attachments: &Attachments) {
        let mut spec = ContainerSpec::clone(&self.settings.order.spec);
        let before = HaPolicy::of(&spec).promise;
        spec.network = NetworkMode::Attached(Box::new(attachments.clone()));
        if HaPolicy::of(&spec).promise != before
            && let Err(error) = keeper::guard_from_now_on(&self.settings.run_directory)
        {
            let container = self.settings.container;
            tracing::error!(%container, %error, "cannot mark a run as exactly-one for the keeper");
        }
    }

    /// Only a change is a fact.
    async fn report_lease(&self, nic: &Nic, address: Ipv4Addr) {
        if nic.address != address {
            let VmSettings { container, epoch, .. } = *self.settings;
            let fact = Fact::NicLeased { container, epoch, network: nic.network, address };
            // Nobody listens only when the node ends; the next one asks again.
            drop(self.facts.send(fact).await);
        }
    }

    /// A container that nobody can reach yet is better than none.
    async fn await_switch(&self) {
        if let Some(word) = &self.cable
            && !self.networks.served(word).await
        {
            let container = self.settings.container;
            tracing::warn!(%container,
                "the switch is not serving a container VM; check that the switch is running");
        }
    }

    /// What is said to the guest, and what to do until it has answered.
    fn ask(
        &self,
        attachments: &Attachments,
        leases: &NicLeases,
    ) -> (GuestLinkRequest, impl Future<Output = ()> + use<>) {
        let nics = Box::new(guest_nics(&self.settings.order.spec, attachments, leases));
        let (answer, answered) = oneshot::channel::<Vec<u8>>();
        let slots = attachments.nics.iter().map(|nic| (nic.slot, nic.network));
        let (slots, attached) = (slots.collect::<Vec<_>>(), self.attached.clone());
        let hear = async move {
            // Without an answer the machine is at its end.
            let Ok(set) = answered.await else { return };
            let has = slots.into_iter().filter(|(slot, _)| set.contains(slot));
            attached.send_replace(Some(has.map(|(_, network)| network).collect()));
        };
        (GuestLinkRequest::SetNics { nics, answer }, hear)
    }
}

impl VmActor {
    /// `None` without a machine.
    fn attachment(&self) -> Option<NetworkAttachment> {
        let cable = self.machine.borrow().as_ref()?.cable();
        Some(NetworkAttachment {
            settings: self.settings.clone(),
            networks: self.networks.clone(),
            facts: self.facts.clone(),
            cable,
            attached: self.attached.clone(),
        })
    }

    /// As soon as there is a machine, with the newest order. `None` if it is on no networks at all.
    pub(super) fn plug(&mut self) -> Option<(NetworkAttachment, Attachments)> {
        let ordered = || self.settings.order.spec.network.attachments().cloned();
        let attachments = self.wished.borrow().attachments.clone().or_else(ordered)?;
        let way = self.attachment()?;
        way.plug(&attachments, &self.leases);
        self.attachments = Some(attachments.clone());
        Some((way, attachments))
    }

    /// Of a machine that came from another host: the switch is told at once, and then its guest tells its neighbours.
    pub(super) fn announce(&mut self, machine: Arc<dyn RunningVm>, context: &mut Context<Self>) {
        let Some((way, _)) = self.plug() else { return };
        // What its guest was told is not known here.
        self.attachments = None;
        let announce = async move {
            way.await_switch().await;
            if let Err(error) = machine.announce().await {
                let container = way.settings.container;
                tracing::warn!(%container, %error,
                    "cannot announce a migrated container VM on its networks");
            }
        };
        context.spawn(announce.into_actor(self));
    }

    /// Joins the networks before the guest is set up. The future returns the DHCP leases to store
    /// in `leases`. Returns `None` if `plug` does.
    pub(super) fn join(&mut self) -> Option<impl Future<Output = NicLeases> + use<>> {
        let (way, attachments) = self.plug()?;
        Some(async move {
            let mut leases = NicLeases::default();
            way.join(&attachments, &mut leases).await;
            leases
        })
    }

    /// Just before the guest's setup, which takes it.
    pub(super) fn send_nics(&mut self, context: &mut Context<Self>) {
        let (Some(way), Some(attachments)) = (self.attachment(), &self.attachments) else { return };
        let (request, hear) = way.ask(attachments, &self.leases);
        self.request(request, context);
        context.spawn(hear.into_actor(self));
    }

    /// Applies the requested network attachments and follows changes.
    pub(super) fn follow_networks(&self, context: &mut Context<Self>) {
        if self.settings.order.spec.network.attachments().is_none() {
            return;
        }
        let machine = self.machine.borrow().clone();
        let (Some(machine), Some(way)) = (machine, self.attachment()) else { return };
        let told = self.attachments.clone().map(|told| (told, self.leases.clone()));
        let (wished, requests) = (self.wished.clone(), self.requests.clone());
        let follow = async move {
            tokio::select! {
                _ = machine.ended() => {}
                () = keep_attached(way, told, wished, &requests) => {}
            }
        };
        context.spawn(follow.into_actor(self));
    }
}

/// Applies orders in sequence, so the latest one wins. Returns when the order channel closes.
/// `told` is `None` for a guest that an earlier node process set up.
async fn keep_attached(
    way: NetworkAttachment,
    mut told: Option<(Attachments, NicLeases)>,
    mut wished: watch::Receiver<RunOrders>,
    requests: &mpsc::Sender<GuestLinkRequest>,
) {
    loop {
        let newest = wished.borrow_and_update().attachments.clone();
        let newest = newest.or_else(|| told.as_ref().map(|(attachments, _)| attachments.clone()));
        let mut is_whole = true;
        if let Some(attachments) = newest {
            let mut leases = match &told {
                Some((_, leases)) => leases.clone(),
                None => NicLeases::of_running(&attachments),
            };
            let is_new = told.as_ref().is_none_or(|(known, _)| *known != attachments);
            if is_new || !leases.missing(&attachments).is_empty() {
                way.join(&attachments, &mut leases).await;
            }
            is_whole = leases.missing(&attachments).is_empty();
            let now = (attachments, leases);
            if told.as_ref() != Some(&now) {
                let (request, hear) = way.ask(&now.0, &now.1);
                if requests.send(request).await.is_err() {
                    return;
                }
                hear.await;
                told = Some(now);
            }
        }
        let news = wished.changed();
        let news = if is_whole { Ok(news.await) } else { tokio::time::timeout(RETRY, news).await };
        if let Ok(Err(_)) = news {
            return;
        }
    }
}
