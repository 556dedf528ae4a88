//! Migrates execs with their run.
//!
//! ```text
//!  source:  received output ─► client, then Moved { to, leg } and undelivered stdin
//!     │ the guest channel, and the client-visible state of each exec
//!  target:  output is buffered within its credit ─► Follow { leg } ─► client
//! ```
//!
//! Guarantees:
//! - Requests about a container VM's execs wait while the execs are in transit.
//! - An exec whose client does not follow it is detached.
//!
//! Of the execs that are not running, only the most recent are migrated.

use super::table::ExecSession;
use super::{ExecLeg, Execs, StartedExec, detach};
use crate::streams::{SEND_TIMEOUT, StreamContext, locate};
use crate::vm::{Exec, VmHandle};
use berth_model::handover::MovedExec;
use berth_model::migration::MigrationNumber;
use berth_model::{ContainerId, ExecId, ExecStatus};
use tokio::sync::watch;

/// Maximum number of idle (created or ended) execs that migrate with a run. Limited because the
/// guest is paused while they are sent to the target host.
const IDLE_MAX: usize = 64;
/// Maximum number of execs accepted per migration. Exceeds the guest agent's limit of running execs
/// plus `IDLE_MAX`.
const MOVED_MAX: usize = 2048;

/// The execs whose state the source host has sent during a migration, before this host adds them to
/// its exec table.
pub struct IncomingExecs {
    execs: Execs,
    container: ContainerId,
    moved: Vec<MovedExec>,
    /// Set when the first exec's state arrives from the source host. Requests for the container's
    /// execs wait until this sender is dropped.
    in_transit: Option<watch::Sender<()>>,
}

impl Execs {
    /// Returns the execs to migrate with the container's run, oldest first. The run's channel to
    /// the guest agent must already have been handed over to the target host.
    pub async fn outgoing(&self, container: ContainerId) -> Vec<MovedExec> {
        self.wait_for_incoming(container).await;
        let table = self.0.borrow();
        let known = table.oldest_first.iter().filter_map(|exec| table.sessions.get_key_value(exec));
        let own: Vec<_> = known.filter(|(_, session)| session.container == container).collect();
        let epoch = own.iter().map(|(_, session)| session.epoch).max();
        let (mut moved, mut idle) = (Vec::new(), 0);
        for (exec, session) in own.into_iter().rev().filter(|(_, one)| Some(one.epoch) == epoch) {
            idle += usize::from(session.is_idle());
            if !session.is_idle() || idle <= IDLE_MAX {
                let ExecSession { epoch, leg, has_client, .. } = *session;
                let (state, leg) = (session.state(), leg.saturating_add(1));
                moved.push(MovedExec { exec: *exec, epoch, state, leg, has_client });
            }
        }
        moved.reverse();
        moved
    }

    pub fn incoming(&self, container: ContainerId) -> IncomingExecs {
        IncomingExecs { execs: self.clone(), container, moved: Vec::new(), in_transit: None }
    }

    pub(super) async fn wait_for_incoming(&self, container: ContainerId) {
        let incoming = self.0.borrow().incoming.clone();
        for (_, mut incoming) in incoming.into_iter().filter(|(of, _)| *of == container) {
            // No value is ever sent on this channel. The wait ends when the sender is dropped, once
            // the migrating execs have been adopted.
            let _ = incoming.changed().await;
        }
    }

    pub(super) fn follow(&self, exec: ExecId, leg: u64) -> Option<StartedExec> {
        self.0.borrow_mut().unfollowed.remove(&(exec, leg))
    }

    /// Adds a migrated exec to the table. `exec` is `Some` if the guest agent still has its
    /// process.
    fn adopt(&self, vm: &VmHandle, moved: MovedExec, exec: Option<Exec>) {
        let MovedExec { epoch, mut state, has_client, .. } = moved;
        let container = vm.settings().container;
        let leg = ExecLeg { container, exec: moved.exec, number: moved.leg };
        state.standing = match (state.standing, &exec) {
            (_, Some(_)) => ExecStatus::Starting,
            // The process was not started on the source host. Mark the exec as created, so that a
            // start request that came too late there can be repeated on this host.
            (ExecStatus::Created | ExecStatus::Starting, None) => ExecStatus::Created,
            (ended @ ExecStatus::Ended { .. }, None) => ended,
            (ExecStatus::Running { .. }, None) => return,
        };
        let wanted = (state.spec.stdout, state.spec.stderr);
        let handle = exec.as_ref().map(|exec| exec.handle.clone());
        let mut table = self.0.borrow_mut();
        // Insert even if the table is full, because the exec may already be running.
        table.evict_if_full();
        table.insert(
            leg.exec,
            ExecSession { container, epoch, state, leg: leg.number, has_client, handle },
        );
        let Some(exec) = exec else { return };
        table
            .unfollowed
            .insert((leg.exec, leg.number), StartedExec { leg, exec, vm: vm.clone(), wanted });
        let execs = self.clone();
        actix_rt::spawn(async move {
            if has_client {
                // Give the client `SEND_TIMEOUT` to reconnect, because it may be slow to read the
                // output left on the source host.
                tokio::time::sleep(SEND_TIMEOUT).await;
            }
            if let Some(StartedExec { exec, vm, .. }) = execs.follow(leg.exec, leg.number) {
                detach(exec.handle, exec.heard, &execs, leg, vm).await;
            }
        });
    }
}

impl IncomingExecs {
    pub fn add(&mut self, moved: MovedExec) {
        if self.in_transit.is_none() {
            let (in_transit, receiver) = watch::channel(());
            let mut table = self.execs.0.borrow_mut();
            table.incoming.retain(|(_, receiver)| receiver.has_changed().is_ok());
            table.incoming.push((self.container, receiver));
            self.in_transit = Some(in_transit);
        }
        if self.moved.len() < MOVED_MAX {
            self.moved.push(moved);
        }
    }

    /// Adds the execs received from the source host to this host's table, provided that the run
    /// arrived through migration `number`. Call this after the source's last message.
    pub async fn adopt(self, context: &StreamContext, number: MigrationNumber) {
        let IncomingExecs { execs, container, moved, in_transit: _in_transit } = self;
        let Some(epoch) = moved.first().map(|first| first.epoch) else { return };
        let located = locate(context, container, epoch).await;
        let Some(vm) = located.ok().and_then(|located| located.run) else { return };
        let Some(mut arrivals) = vm.arrivals(number).await else { return };
        tracing::info!(%container, %number, running = arrivals.len(),
            "execs migrated with the run");
        {
            // If the container ran on this host before, remove its stale execs from that time.
            let table = &mut *execs.0.borrow_mut();
            table.sessions.retain(|_, session| session.container != container);
            table.oldest_first.retain(|exec| table.sessions.contains_key(exec));
        }
        for moved in moved {
            let exec = arrivals.remove(&moved.exec);
            execs.adopt(&vm, moved, exec);
        }
    }
}
