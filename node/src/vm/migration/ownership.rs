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

/// On the source, answers a target that has received everything: records "moved" and sends `Yours`.
pub(super) async fn grant(
    conduit: &mut ChannelEnd,
    settings: &VmSettings,
    order: &MigrationOrder,
) -> Result<(), MigrationError> {
    let (directory, number) = (settings.directory.clone(), order.number);
    match off_thread(move || decision::propose(&directory, number, MigrationDecision::Moved)).await
    {
        Ok(Some(MigrationDecision::Moved)) => conduit.send(Handover::Yours).await,
        Ok(Some(MigrationDecision::Stayed) | None) => Err(MigrationError::SourceAlreadyAborted),
        Err(error) => Err(MigrationError::SourceDatastore(error)),
    }
}

impl MigrationParticipant {
    /// Returns the decision that this host may record, given that it proposes `proposed`.
    pub(super) async fn granted(&mut self, wished: MigrationDecision) -> MigrationDecision {
        if self.part.side == MigrationSide::Source || self.part.order.copies.delta.is_none() {
            return wished;
        }
        let granted = match (self.granted, wished) {
            (Some(granted), _) => granted,
            (None, MigrationDecision::Moved) => self.ask().await,
            (None, MigrationDecision::Stayed) if self.is_in_doubt().await => {
                self.await_cell_decision().await
            }
            (None, MigrationDecision::Stayed) => MigrationDecision::Stayed,
        };
        *self.granted.insert(granted)
    }

    async fn ask(&mut self) -> MigrationDecision {
        let mark = self.settings.run_directory.join(ASKED_FILE);
        let (Some(conduit), Ok(())) = (&mut self.conduit, std::fs::write(mark, "")) else {
            return MigrationDecision::Stayed;
        };
        let answer = async {
            conduit.send(Handover::HasAll).await?;
            conduit.receive().await
        };
        // An abort from the source proves nothing, because the source may already have recorded
        // "moved".
        if matches!(timeout(IDLE_TIMEOUT, answer).await, Ok(Ok(Handover::Yours))) {
            return MigrationDecision::Moved;
        }
        self.conduit = None;
        self.await_cell_decision().await
    }

    /// Returns whether an earlier node process asked the source and recorded no answer.
    async fn is_in_doubt(&self) -> bool {
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        !matches!(self.settings.run_directory.join(ASKED_FILE).try_exists(), Ok(false))
            && !matches!(off_thread(move || decision::read(&directory, number)).await, Ok(Some(_)))
    }

    async fn await_cell_decision(&mut self) -> MigrationDecision {
        let (container, number) = (self.settings.container, self.part.order.number);
        tracing::warn!(%container, %number,
            "the source did not confirm the migration's outcome; waiting for the cell");
        let heard = self.wished.wait_for(|wishes| decision_of(wishes).is_some()).await;
        match heard.ok().and_then(|wishes| decision_of(&wishes)) {
            Some(decision) => decision,
            // This node is shutting down. The next node process continues to wait.
            None => std::future::pending().await,
        }
    }
}

/// Returns the decision that the cell's orders imply. A cancellation or a timeout implies no
/// decision.
fn decision_of(wishes: &RunOrders) -> Option<MigrationDecision> {
    match wishes.is_ours {
        Some(true) => Some(MigrationDecision::Moved),
        Some(false) => Some(MigrationDecision::Stayed),
        None => wishes.kill.then_some(MigrationDecision::Stayed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CopyWork, MigrationRole};
    use super::*;
    use crate::stage::{Machine, container};
    use berth_model::migration::{Copies, MigrationNumber};
    use berth_model::{EndpointId, Epoch, HostId, Incarnation, RunOrder};
    use std::path::Path;
    use std::sync::Arc;
    use tokio::sync::{mpsc, watch};

    /// Creates a participant with its own directory under `root`.
    fn party(
        root: &Path,
        side: MigrationSide,
        wishes: &watch::Sender<RunOrders>,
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
            wishes.subscribe(),
        )
    }

    /// Creates a channel end whose messages are never read and that never receives any.
    fn dead_link() -> (ChannelEnd, impl Sized) {
        let [(sender, unheard), (mute, receiver)] = [(); 2].map(|()| mpsc::channel(1));
        (ChannelEnd { sender, receiver }, (unheard, mute))
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_without_an_answer_waits_under_any_node_for_what_the_source_has_decided() {
        for source_heard in [true, false] {
            let (root, wishes) = (tempfile::tempdir().unwrap(), watch::Sender::default());
            let party = |side| party(root.path(), side, &wishes);
            let (mut source, mut target) =
                (party(MigrationSide::Source), party(MigrationSide::Target));
            let ((mut back, _far), (there, _near)) = (dead_link(), dead_link());
            target.conduit = Some(there);
            let long = IDLE_TIMEOUT * 100;
            assert!(timeout(long, target.granted(MigrationDecision::Moved)).await.is_err());
            if source_heard {
                grant(&mut back, &source.settings, &source.part.order).await.unwrap();
            }
            let decided = source.settle(CopyWork::Nothing).await.decision;
            assert_eq!(decided == MigrationDecision::Moved, source_heard);
            let late = grant(&mut dead_link().0, &source.settings, &source.part.order).await;
            assert_eq!(late.is_ok(), source_heard);

            let mut next = party(MigrationSide::Target);
            assert!(timeout(long, next.settle(CopyWork::Nothing)).await.is_err());
            wishes.send_modify(|wishes| {
                (wishes.is_ours, wishes.kill) = (source_heard.then_some(true), !source_heard);
            });
            assert_eq!(next.settle(CopyWork::Nothing).await.decision, decided);
            // The decision is recorded, so later orders from the cell cannot change it.
            wishes.send_modify(|wishes| wishes.is_ours = Some(!source_heard));
            assert_eq!(
                party(MigrationSide::Target).settle(CopyWork::Nothing).await.decision,
                decided
            );
        }
    }
}
