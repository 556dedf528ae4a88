//! Applies the commands that move reservations and accept risks.

use super::admit::invalid;
use super::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::protection::ProtectionCommand;
use berth_model::{Change, Record, Setting};
use std::sync::Arc;

const ACCEPTED_MAX: usize = 4096;

impl Fleet {
    pub fn is_risk_accepted(&self, id: &str) -> bool {
        self.extension(&Record::Cell).accepted_risks().is_some_and(|all| all.contains(id))
    }

    pub(super) fn apply_protection(
        &mut self,
        at: ApplyContext,
        command: ProtectionCommand,
    ) -> Answer {
        match command {
            ProtectionCommand::MoveReservation { id, to } => self.move_reservation(at, id, to),
            ProtectionCommand::AcceptRisk { id, accepted } => self.accept_risk(at, id, accepted),
        }
    }

    fn accept_risk(&mut self, at: ApplyContext, id: String, accepted: bool) -> Answer {
        let mut all = self.extension(&Record::Cell).accepted_risks().cloned().unwrap_or_default();
        all.remove(&id);
        if accepted && all.len() >= ACCEPTED_MAX {
            return Err(invalid("risk", &id, "too many risks are accepted; reopen another first"));
        }
        all.extend(accepted.then_some(id));
        self.change_extension(at, Record::Cell, |it| it.set(Setting::AcceptedRisks(Arc::new(all))));
        Ok(Change::SettingsChanged)
    }
}
