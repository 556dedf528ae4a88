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
//! - A source never waits for another party.
//! - A target that has asked neither resumes nor discards its VM on its own, even after a node
//!   restart.

use super::sending::SILENCE;
use super::{Conduit, Decision, Party, Side, decision};
use crate::vm::handle::Wishes;
use crate::vm::records::off_thread;
use crate::vm_settings::VmSettings;
use berth_model::handover::Handover;
use berth_model::migration::MigrationOrder;
use tokio::time::timeout;

/// In the target's run directory.
const ASKED_FILE: &str = "asked";

/// The source's answer to a target that has all.
pub(super) async fn grant(
    conduit: &mut Conduit,
    settings: &VmSettings,
    order: &MigrationOrder,
) -> Result<(), String> {
    let (directory, number) = (settings.directory.clone(), order.number);
    match off_thread(move || decision::propose(&directory, number, Decision::Moved)).await {
        Ok(Some(Decision::Moved)) => conduit.say(Handover::Yours).await,
        Ok(Some(Decision::Stayed) | None) => Err(
            "the source had already aborted the migration".to_owned()),
        Err(error) => Err(format!("the source's datastore failed: {error}")),
    }
}

impl Party {
    /// What this host may write where it would like to write `wished`.
    pub(super) async fn granted(&mut self, wished: Decision) -> Decision {
        if self.part.side == Side::Source || self.part.order.copies.delta.is_none() {
            return wished;
        }
        let granted = match (self.granted, wished) {
            (Some(granted), _) => granted,
            (None, Decision::Moved) => self.ask().await,
            (None, Decision::Stayed) if self.is_in_doubt().await => self.hear_from_cell().await,
            (None, Decision::Stayed) => Decision::Stayed,
        };
        *self.granted.insert(granted)
    }

    async fn ask(&mut self) -> Decision {
        let mark = self.settings.run_directory.join(ASKED_FILE);
        let (Some(conduit), Ok(())) = (&mut self.conduit, std::fs::write(mark, "")) else {
            return Decision::Stayed;
        };
        let answer = async {
            conduit.say(Handover::HasAll).await?;
            conduit.hear().await
        };
        // That it gives up says nothing: it may have written "moved" before.
        if matches!(timeout(SILENCE, answer).await, Ok(Ok(Handover::Yours))) {
            return Decision::Moved;
        }
        self.conduit = None;
        self.hear_from_cell().await
    }

    /// Whether an earlier node has asked, and written down no answer.
    async fn is_in_doubt(&self) -> bool {
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        !matches!(self.settings.run_directory.join(ASKED_FILE).try_exists(), Ok(false))
            && !matches!(off_thread(move || decision::read(&directory, number)).await, Ok(Some(_)))
    }

    async fn hear_from_cell(&mut self) -> Decision {
        let (container, number) = (self.settings.container, self.part.order.number);
        tracing::warn!(%container, %number,
            "the source did not confirm the migration's outcome; waiting for the cell");
        let heard = self.wished.wait_for(|wishes| word_of(wishes).is_some()).await;
        match heard.ok().and_then(|wishes| word_of(&wishes)) {
            Some(decision) => decision,
            // This node ends, and the next one waits on.
            None => std::future::pending().await,
        }
    }
}

/// Neither a cancel nor the time says anything.
fn word_of(wishes: &Wishes) -> Option<Decision> {
    match wishes.is_ours {
        Some(true) => Some(Decision::Moved),
        Some(false) => Some(Decision::Stayed),
        None => wishes.kill.then_some(Decision::Stayed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Part, Work};
    use super::*;
    use crate::stage::{Machine, container};
    use berth_model::migration::{Copies, MigrationNumber};
    use berth_model::{EndpointId, Epoch, HostId, Incarnation, RunOrder};
    use std::path::Path;
    use std::sync::Arc;
    use tokio::sync::{mpsc, watch};

    /// With a directory of its own below `root`.
    fn party(root: &Path, side: Side, wishes: &watch::Sender<Wishes>) -> Party {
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
        Party::new(Arc::new(settings), Part { side, order }, None, wishes.subscribe())
    }

    /// Whatever is said on it is lost.
    fn dead_link() -> (Conduit, impl Sized) {
        let [(sender, unheard), (mute, receiver)] = [(); 2].map(|()| mpsc::channel(1));
        (Conduit { sender, receiver }, (unheard, mute))
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_without_an_answer_waits_under_any_node_for_what_the_source_has_decided() {
        for source_heard in [true, false] {
            let (root, wishes) = (tempfile::tempdir().unwrap(), watch::Sender::default());
            let party = |side| party(root.path(), side, &wishes);
            let (mut source, mut target) = (party(Side::Source), party(Side::Target));
            let ((mut back, _far), (there, _near)) = (dead_link(), dead_link());
            target.conduit = Some(there);
            let long = SILENCE * 100;
            assert!(timeout(long, target.granted(Decision::Moved)).await.is_err());
            if source_heard {
                grant(&mut back, &source.settings, &source.part.order).await.unwrap();
            }
            let decided = source.settle(Work::Nothing).await.decision;
            assert_eq!(decided == Decision::Moved, source_heard);
            let late = grant(&mut dead_link().0, &source.settings, &source.part.order).await;
            assert_eq!(late.is_ok(), source_heard);

            let mut next = party(Side::Target);
            assert!(timeout(long, next.settle(Work::Nothing)).await.is_err());
            wishes.send_modify(|wishes| {
                (wishes.is_ours, wishes.kill) = (source_heard.then_some(true), !source_heard);
            });
            assert_eq!(next.settle(Work::Nothing).await.decision, decided);
            // It is written down, whatever the cell says later.
            wishes.send_modify(|wishes| wishes.is_ours = Some(!source_heard));
            assert_eq!(party(Side::Target).settle(Work::Nothing).await.decision, decided);
        }
    }
}
