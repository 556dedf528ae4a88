//! Decides which host owns a run when its delta disk migrates too, so that the hosts share no
//! directory.
//!
//! ```text
//!  target: writes `asked` ─ HasAll ─► source: records "moved" ─ Yours ─► target: records "moved",
//!             └─ no response: waits for the cell, to which the source reports      and resumes
//! ```
//!
//! The source's decision is authoritative. As in any migration, it is written once and the first
//! writer wins. The target keeps a copy for use after a power loss.
//!
//! Guarantees:
//! - A source never waits for the target or the cell.
//! - A target that has asked neither resumes nor discards its VM on its own, even after a node
//!   restart.

use super::MigrationError;
use super::sending::IDLE_TIMEOUT;
use super::{ChannelEnd, MigrationDecision, MigrationParticipant, MigrationSide, decision};
use crate::vm::handle::RunOrders;
use crate::vm::records::off_thread;
use crate::vm_settings::VmSettings;
use berth_model::handover::Handover;
use berth_model::migration::MigrationOrder;
use tokio::time::timeout;

/// Marker in the target's run directory. It records that the target has asked the source for
/// ownership.
const ASKED_FILE: &str = "asked";

/// On the source host, answers the target's report that it has received the whole VM: records the
/// outcome "moved" and sends `Yours`, which passes ownership of the run to the target.
pub(super) async fn grant(
    channel: &mut ChannelEnd,
    settings: &VmSettings,
    order: &MigrationOrder,
) -> Result<(), MigrationError> {
    let (directory, number) = (settings.directory.clone(), order.number);
    match off_thread(move || decision::propose(&directory, number, MigrationDecision::Moved)).await
    {
        Ok(Some(MigrationDecision::Moved)) => channel.send(Handover::Yours).await,
        Ok(Some(MigrationDecision::Stayed) | None) => Err(MigrationError::SourceAlreadyAborted),
        Err(error) => Err(MigrationError::SourceDatastore(error)),
    }
}

impl MigrationParticipant {
    /// Returns the migration outcome that this host may record. That is `proposed`, except on the
    /// target of a migration that copies the delta disk, which may have to get the outcome from the
    /// source host or the cell.
    pub(super) async fn granted(&mut self, proposed: MigrationDecision) -> MigrationDecision {
        if self.part.side == MigrationSide::Source || self.part.order.copies.delta.is_none() {
            return proposed;
        }
        let granted = match (self.granted, proposed) {
            (Some(granted), _) => granted,
            (None, MigrationDecision::Moved) => self.request_ownership().await,
            (None, MigrationDecision::Stayed) if self.is_in_doubt().await => {
                self.await_cell_decision().await
            }
            (None, MigrationDecision::Stayed) => MigrationDecision::Stayed,
        };
        *self.granted.insert(granted)
    }

    async fn request_ownership(&mut self) -> MigrationDecision {
        let marker = self.settings.run_directory.join(ASKED_FILE);
        let (Some(channel), Ok(())) = (&mut self.channel, std::fs::write(marker, "")) else {
            return MigrationDecision::Stayed;
        };
        let answer = async {
            channel.send(Handover::HasAll).await?;
            channel.receive().await
        };
        // Only `Yours` settles the outcome. After any other reply, even an abort, wait for the
        // cell, because the source host may already have recorded "moved".
        if matches!(timeout(IDLE_TIMEOUT, answer).await, Ok(Ok(Handover::Yours))) {
            return MigrationDecision::Moved;
        }
        self.channel = None;
        self.await_cell_decision().await
    }

    /// Returns whether an earlier node process asked the source host for ownership of the run and
    /// recorded no answer.
    async fn is_in_doubt(&self) -> bool {
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        !matches!(self.settings.run_directory.join(ASKED_FILE).try_exists(), Ok(false))
            && !matches!(off_thread(move || decision::read(&directory, number)).await, Ok(Some(_)))
    }

    async fn await_cell_decision(&mut self) -> MigrationDecision {
        let (container, number) = (self.settings.container, self.part.order.number);
        tracing::warn!(%container, %number,
            "the source did not confirm the migration's outcome; waiting for the cell");
        let decided = self.orders_receiver.wait_for(|orders| decision_of(orders).is_some()).await;
        match decided.ok().and_then(|orders| decision_of(&orders)) {
            Some(decision) => decision,
            // The order channel closed, so this node is shutting down. The next node process
            // resumes waiting for the cell's decision.
            None => std::future::pending().await,
        }
    }
}

/// Infers a migration's outcome on the target host from the cell's orders for the run. Returns
/// `None` if they do not show it, as when the migration was only cancelled or has timed out.
fn decision_of(orders: &RunOrders) -> Option<MigrationDecision> {
    match orders.is_ours {
        Some(true) => Some(MigrationDecision::Moved),
        Some(false) => Some(MigrationDecision::Stayed),
        None => orders.kill.then_some(MigrationDecision::Stayed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CopyWork, MigrationRole};
    use super::*;
    use crate::test_host::{Machine, container};
    use berth_model::migration::{Copies, MigrationNumber};
    use berth_model::{EndpointId, Epoch, HostId, Incarnation, RunOrder};
    use std::path::Path;
    use std::sync::Arc;
    use tokio::sync::{mpsc, watch};

    /// Creates a participant with its own directory under `root`.
    fn participant(
        root: &Path,
        side: MigrationSide,
        orders: &watch::Sender<RunOrders>,
    ) -> MigrationParticipant {
        let (home, datastore) = (root.join(side.name()), Machine::new().datastore.id);
        std::fs::create_dir_all(&home).unwrap();
        let run = RunOrder {
            name: "one".to_owned(),
            spec: Arc::new(berth_node_hypervisor::testing::scripted("true")),
            image_datastore: datastore,
            cpu_model: String::new(),
            numa: Vec::new(),
            endpoint: EndpointId::SYSTEM,
            ran: false,
        };
        let settings = VmSettings {
            container: container(1),
            epoch: Epoch(1),
            order: run,
            directory: home.clone(),
            visits: None,
            base: home.clone(),
            run_directory: home,
            volumes: Vec::new(),
        };
        let order = MigrationOrder {
            number: MigrationNumber { incarnation: Incarnation(0), count: 1 },
            from: HostId::from_bytes([1; 16]),
            to: HostId::from_bytes([2; 16]),
            address: String::new(),
            bandwidth: None,
            seconds: 1,
            cancelled: false,
            copies: Copies { delta: Some(datastore), ..Copies::default() },
        };
        MigrationParticipant::new(
            Arc::new(settings),
            MigrationRole { side, order },
            None,
            orders.subscribe(),
            crate::vm::migration::SwitchOver::new(root.to_owned()),
        )
    }

    /// Creates a channel end whose messages are never read and that never receives any.
    fn dead_link() -> (ChannelEnd, impl Sized) {
        let [(sender, unread), (silent, receiver)] = [(); 2].map(|()| mpsc::channel(1));
        (ChannelEnd { sender, receiver }, (unread, silent))
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_target_waits_for_source_decision_even_after_restart() {
        for source_received in [true, false] {
            let (root, orders) = (tempfile::tempdir().unwrap(), watch::Sender::default());
            let participant = |side| participant(root.path(), side, &orders);
            let (mut source, mut target) =
                (participant(MigrationSide::Source), participant(MigrationSide::Target));
            let ((mut source_end, _far), (target_end, _near)) = (dead_link(), dead_link());
            target.channel = Some(target_end);
            let long = IDLE_TIMEOUT * 100;
            assert!(timeout(long, target.granted(MigrationDecision::Moved)).await.is_err());
            if source_received {
                grant(&mut source_end, &source.settings, &source.part.order).await.unwrap();
            }
            let decided = source.settle(CopyWork::Nothing).await.decision;
            assert_eq!(decided == MigrationDecision::Moved, source_received);
            let late = grant(&mut dead_link().0, &source.settings, &source.part.order).await;
            assert_eq!(late.is_ok(), source_received);

            let mut next = participant(MigrationSide::Target);
            assert!(timeout(long, next.settle(CopyWork::Nothing)).await.is_err());
            orders.send_modify(|orders| {
                (orders.is_ours, orders.kill) = (source_received.then_some(true), !source_received);
            });
            assert_eq!(next.settle(CopyWork::Nothing).await.decision, decided);
            // The migration's outcome is already recorded, so later orders from the cell cannot
            // change it.
            orders.send_modify(|orders| orders.is_ours = Some(!source_received));
            assert_eq!(
                participant(MigrationSide::Target).settle(CopyWork::Nothing).await.decision,
                decided
            );
        }
    }
}
