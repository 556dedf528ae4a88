//! Outbound messages to a node, each sent when it changes: the scheduler list, the leases to watch,
//! networks, services, secrets and the assignment.

use super::{NodeSession, NodeSessionState};
use actix::{AsyncContext as _, Context};
use berth_model::network::NETWORKS_LABEL;
use berth_model::secret::SECRET_FILES_LABEL;
use berth_model::service::SERVICES_LABEL;
use berth_model::session::{FromScheduler, Schedulers};
use berth_model::{Assignment, HostState};
use berth_scheduler_core::assignment::assignment_for;
use berth_scheduler_core::detection::watch_for;
use berth_scheduler_core::directory::{SentServices, directory_for, ranges_for, services_for};
use berth_wire::codec;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;

/// Delay before retrying an assignment or directory update when the outbox is full.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Length of the outbox at which further batches of secrets wait.
const SECRET_BATCHES_MAX: usize = 8;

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
            context.run_later(RETRY_DELAY, Self::refresh);
            return;
        }
        let (next, silent) = {
            let fleet = self.shared.published.fleet.borrow();
            let silent = fleet.host(self.host).is_some_and(|host| match host.state {
                HostState::Silent { .. } => true,
                HostState::Connected { .. } => false,
            });
            (assignment_for(&fleet, self.host), silent)
        };
        if silent {
            // The fleet marks the host as unresponsive, which was recorded just before the node
            // resumed sending. End the session, so that the node registers again and is marked
            // connected.
            return self.end("silent", context);
        }
        self.send_schedulers(context);
        self.send_watch(context);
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
        if self.sent.as_ref().is_some_and(|sent| sent.vms == next.vms) {
            return;
        }
        if !self.send_secrets(&next, context) {
            return;
        }
        let update = next.update_from(self.sent.as_ref(), |id, order| codec::encode(&(id, order)));
        if !self.try_enqueue(FromScheduler::Assignment(Box::new(update)), context) {
            return;
        }
        self.shared.metrics.assignments.inc();
        if self.sent.is_none() {
            self.shared.metrics.assignments_whole.inc();
        }
        self.sent = Some(next);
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
        if !self.facts.labels.contains_key(NETWORKS_LABEL) {
            return true;
        }
        // Reserve room first, because computing an update records it as sent.
        let outbox = self.outbox.clone();
        let permits = match outbox.try_reserve_many(3) {
            Ok(permits) => permits,
            Err(error) => return self.enqueue_failed(&error, context),
        };
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let update = directory_for(&fleet, self.host, &mut self.directory);
        let ranges = self.directory.as_ref().and_then(|it| ranges_for(it, &mut self.ranges));
        let has_services = self.facts.labels.contains_key(SERVICES_LABEL);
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
            permit.send(message);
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
            permit.send(FromScheduler::Secrets(Box::new(update)));
            if is_last {
                return true;
            }
            // Leave room in the queue for heartbeats, and bound the time of one write.
            if outbox.max_capacity() - outbox.capacity() >= SECRET_BATCHES_MAX {
                context.run_later(RETRY_DELAY, Self::refresh);
                return false;
            }
        }
    }

    /// Tries to queue `message` for the node, and returns whether it was queued. If the outbox is
    /// full, schedules a later call of `refresh` to resend all pending changes.
    fn try_enqueue(&mut self, message: FromScheduler, context: &mut Context<Self>) -> bool {
        match self.outbox.try_send(message) {
            Ok(()) => true,
            Err(error) => self.enqueue_failed(&error, context),
        }
    }

    /// Retries later or ends the session. Always returns false.
    fn enqueue_failed<T>(&mut self, error: &TrySendError<T>, context: &mut Context<Self>) -> bool {
        match error {
            TrySendError::Full(_) => {
                context.run_later(RETRY_DELAY, Self::refresh);
            }
            TrySendError::Closed(_) => self.end("broken", context),
        }
        false
    }
}
