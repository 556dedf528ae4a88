//! Outbound messages to a node, each sent when it changes: the scheduler list, the leases to watch,
//! networks, services, secrets and the assignment.

use super::secrets::SentSecrets;
use super::{NodeSession, NodeSessionState, Outgoing};
use actix::{AsyncContext as _, Context};
use berth_model::assignment::HashedAssignment;
use berth_model::extension::Record;
use berth_model::network::{CONNECTIONS_RESET_LABEL, NETWORKS_LABEL, RESETS_CONNECTIONS_LABEL};
use berth_model::secret::SECRET_FILES_LABEL;
use berth_model::service::SERVICES_LABEL;
use berth_model::session::{FromScheduler, Schedulers};
use berth_model::{Assignment, ContainerId, HostState, VmOrder};
use berth_scheduler_core::assignment::assignment_with;
use berth_scheduler_core::detection::watch_for;
use berth_scheduler_core::directory::{SentServices, directory_for, ranges_for, services_for};
use berth_wire::codec;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;

/// Delay before retrying an assignment or directory update when the outbox is full.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Length of the outbox at which updates wait, and are later sent as one. The rest is for acknowledgements.
const QUEUED_UPDATES_MAX: usize = 8;

impl NodeSession {
    pub(super) fn send_schedulers(&mut self, context: &mut Context<Self>) {
        let schedulers = self.shared.published.fleet.borrow().schedulers();
        let last_sent = self.sent_schedulers.as_ref();
        let is_new =
            |now: &Schedulers| !last_sent.is_some_and(|last_sent| now.has_same_content(last_sent));
        if let Some(schedulers) = schedulers.filter(is_new) {
            self.sent_schedulers = Some(schedulers.clone());
            self.send(FromScheduler::Schedulers(schedulers), context);
        }
    }

    /// Sends the node any changes to the scheduler list, watched leases, networks and assignment.
    pub(super) fn refresh(&mut self, context: &mut Context<Self>) {
        if self.state != NodeSessionState::Registered {
            return;
        }
        // Wait until the published fleet includes every report acknowledged to the node. It can lag
        // on a replica that just lost leadership, and an assignment built from the older fleet
        // would make the node stop its VMs.
        if self.shared.published.fleet.borrow().index() < self.acknowledged_index {
            return self.refresh_later(context);
        }
        let (next, silent) = {
            let fleet = self.shared.published.fleet.borrow();
            let silent = fleet.host(self.host).is_some_and(|host| match host.state {
                HostState::Silent { .. } => true,
                HostState::Connected { .. } => false,
            });
            (assignment_with(&fleet, self.host, &mut self.specs), silent)
        };
        if silent {
            // The fleet marks the host as unresponsive, which was recorded just before the node
            // resumed sending. End the session, so that the node registers again and is marked
            // connected.
            return self.end("silent", context);
        }
        self.send_schedulers(context);
        self.send_watch(context);
        self.send_drained(context);
        // Send no VM assignment while the hosts resync after a restore (the roll call). A node
        // without an assignment reports its VMs but neither starts nor stops any.
        if self.shared.published.fleet.borrow().roll_call().is_some() {
            return;
        }
        // Send the networks before the assignment, so that a new VM and its peers can reach each
        // other as soon as it starts.
        if !self.send_directory(context) {
            return;
        }
        if self.sent.as_ref().is_some_and(|sent| sent.get().vms == next.vms) {
            return;
        }
        if let Some((_, held)) = self.held {
            match HashedAssignment::advance(&mut None, next.clone(), encode_order).digest == held.0
            {
                true => self.secrets = SentSecrets::resumed(&next),
                false => self.held = None,
            }
        }
        if self.send_secrets(&next, context) {
            self.send_assignment(next, context);
        }
    }

    fn send_assignment(&mut self, next: Assignment, context: &mut Context<Self>) {
        // Reserve room first, because computing an update records it as sent.
        let outbox = self.outbox.clone();
        let permit = match outbox.try_reserve() {
            Ok(permit) => permit,
            Err(error) => {
                self.enqueue_failed(&error, context);
                return;
            }
        };
        let earlier_digest = self.tables.is_none().then(|| next.digest(encode_order));
        let mut update = HashedAssignment::advance(&mut self.sent, next, encode_order);
        if let Some((generation, _)) = self.held.take() {
            (update.base, update.set) = (Some(generation), Vec::new());
        }
        update.digest = earlier_digest.unwrap_or(update.digest);
        self.shared.metrics.assignments.inc();
        if update.base.is_none() {
            self.shared.metrics.assignments_whole.inc();
        }
        permit.send(Outgoing::Message(FromScheduler::Assignment(Box::new(update))));
    }

    pub(super) fn send_watch(&mut self, context: &mut Context<Self>) {
        let next =
            watch_for(&self.shared.published.fleet.borrow(), self.host, self.watched.clone());
        if let Some(next) = next.filter(|next| self.watch.as_ref() != Some(next))
            && self.state == NodeSessionState::Registered
            && self.try_enqueue(FromScheduler::Watch(Box::new(next.clone())), context)
        {
            self.watch = Some(next);
        }
    }

    /// Reports whether a drain has emptied the host, if the host's labels do not show that yet.
    pub(super) fn send_drained(&mut self, context: &mut Context<Self>) {
        let is_drained = {
            let fleet = self.shared.published.fleet.borrow();
            // A drain from a restored backup may have ended long ago.
            let is_held =
                fleet.roll_call().is_some() || fleet.hold_on(&Record::Host(self.host)).is_some();
            fleet.drain_of(self.host).is_some() && fleet.is_empty_host(self.host) && !is_held
        };
        let has = |label| self.facts.labels.contains_key(label);
        if has(RESETS_CONNECTIONS_LABEL)
            && [has(CONNECTIONS_RESET_LABEL), self.sent_drained] != [is_drained; 2]
            && self.try_enqueue(FromScheduler::Drained(is_drained), context)
        {
            self.sent_drained = is_drained;
        }
    }

    pub(super) fn refresh_directory(&mut self, context: &mut Context<Self>) {
        let in_roll_call = self.shared.published.fleet.borrow().roll_call().is_some();
        if self.state == NodeSessionState::Registered && !in_roll_call {
            self.send_directory(context);
        }
    }

    /// Sends the changes to the host's networks that the dispatcher has left to the heartbeats.
    pub(super) fn send_deferred_directory(&mut self, context: &mut Context<Self>) {
        if self.due.take_deferred_directory() {
            self.refresh_directory(context);
        }
    }

    /// Sends any changes to the host's networks and services, if the node supports them. Returns
    /// false if the update could not be queued.
    fn send_directory(&mut self, context: &mut Context<Self>) -> bool {
        if !self.has_room(context) {
            return false;
        }
        if !self.facts.labels.contains_key(NETWORKS_LABEL) {
            return true;
        }
        // Reserve room first, because computing an update records it as sent.
        let outbox = self.outbox.clone();
        let mut permits = match outbox.try_reserve_many(3) {
            Ok(permits) => permits,
            Err(error) => return self.enqueue_failed(&error, context),
        };
        let has_services = self.facts.labels.contains_key(SERVICES_LABEL);
        if let Some(sent) = &mut self.tables {
            // Read the fleet under the lock, so that the shared tables never see an older one.
            let mut shared = self.shared.tables.lock().unwrap_or_else(PoisonError::into_inner);
            let fleet = Arc::clone(&self.shared.published.fleet.borrow());
            let update = shared.update_for(&fleet, (self.host, has_services), sent);
            drop(shared);
            if let Some((permit, update)) = permits.next().zip(update) {
                permit.send(Outgoing::Tables(update));
            }
            return true;
        }
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let update = directory_for(&fleet, self.host, &mut self.directory);
        let ranges = self.directory.as_ref().and_then(|it| ranges_for(it, &mut self.ranges));
        if !has_services || update.as_ref().is_some_and(|update| update.whole) {
            self.services = SentServices::default();
        }
        let directory = self.directory.as_ref().filter(|_| has_services);
        let services = directory.and_then(|it| services_for(&fleet, it, &mut self.services));
        // Send the services first. When a host's last task migrates away, the directory drops its
        // network, and the switch then needs the backend's new location to keep its connections.
        let messages = [
            ranges.map(|ranges| FromScheduler::HostRanges(Box::new(ranges))),
            services.map(|services| FromScheduler::Services(Box::new(services))),
            update.map(|update| FromScheduler::Directory(Box::new(update))),
        ];
        for (permit, message) in permits.zip(messages.into_iter().flatten()) {
            permit.send(Outgoing::Message(message));
        }
        true
    }

    /// Sends the secrets and configs that `next` needs, if the node supports them. Returns false if
    /// they could not all be queued.
    fn send_secrets(&mut self, next: &Assignment, context: &mut Context<Self>) -> bool {
        if !self.facts.labels.contains_key(SECRET_FILES_LABEL) {
            return true;
        }
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let outbox = self.outbox.clone();
        loop {
            // Reserve room first, because computing an update records it as sent.
            let permit = match outbox.try_reserve() {
                Ok(permit) => permit,
                Err(error) => return self.enqueue_failed(&error, context),
            };
            let batch = self.secrets.next_batch(&fleet, next, &self.shared.key_file);
            let Some((update, is_last)) = batch else { return true };
            permit.send(Outgoing::Message(FromScheduler::Secrets(Box::new(update))));
            if is_last {
                return true;
            }
            if !self.has_room(context) {
                return false;
            }
        }
    }

    /// Tries to queue `message` for the node, and returns whether it was queued. If the outbox is
    /// full, schedules a later call of `refresh` to resend all pending changes.
    fn try_enqueue(&mut self, message: FromScheduler, context: &mut Context<Self>) -> bool {
        match self.outbox.try_send(Outgoing::Message(message)) {
            Ok(()) => true,
            Err(error) => self.enqueue_failed(&error, context),
        }
    }

    /// Returns whether the outbox takes another update. If not, schedules a refresh.
    fn has_room(&mut self, context: &mut Context<Self>) -> bool {
        let has_room = self.outbox.max_capacity() - self.outbox.capacity() < QUEUED_UPDATES_MAX;
        if !has_room {
            self.refresh_later(context);
        }
        has_room
    }

    fn refresh_later(&mut self, context: &mut Context<Self>) {
        if !std::mem::replace(&mut self.is_refresh_scheduled, true) {
            context.run_later(RETRY_DELAY, |actor, context| {
                actor.is_refresh_scheduled = false;
                actor.refresh(context);
            });
        }
    }

    /// Retries later or ends the session. Always returns false.
    fn enqueue_failed<T>(&mut self, error: &TrySendError<T>, context: &mut Context<Self>) -> bool {
        match error {
            TrySendError::Full(_) => self.refresh_later(context),
            TrySendError::Closed(_) => self.end("broken", context),
        }
        false
    }
}

fn encode_order(id: &ContainerId, order: &VmOrder) -> Vec<u8> {
    codec::encode(&(id, order))
}
