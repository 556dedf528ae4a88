//! Applies the commands that clear drained hosts, accept risks, and record image copies and the reports of schedulers.

use super::admit::invalid;
use super::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::protection::ProtectionCommand;
use berth_model::self_check::SchedulerReport;
use berth_model::{Change, Host, Record, Setting, SettingKind};
use std::collections::BTreeMap;
use std::sync::Arc;

const ACCEPTED_MAX: usize = 4096;

impl Fleet {
    pub fn is_risk_accepted(&self, id: &str) -> bool {
        self.extension(&Record::Cell).accepted_risks().is_some_and(|all| all.contains(id))
    }

    /// A scheduler whose report is empty has no entry.
    pub fn scheduler_reports(&self) -> &BTreeMap<u64, SchedulerReport> {
        static NONE: BTreeMap<u64, SchedulerReport> = BTreeMap::new();
        self.extension(&Record::Cell).scheduler_reports().unwrap_or(&NONE)
    }

    /// Whether each scheduler could power the host off if it were the leader.
    pub(crate) fn has_fence_command(&self, host: &Host) -> bool {
        let all = self.scheduler_reports();
        !all.is_empty()
            && self
                .published_replicas()
                .all(|id| all.get(&id).is_some_and(|it| it.fenced_hosts.contains(&host.facts.name)))
    }

    fn put_scheduler_report(&mut self, replica: u64, report: SchedulerReport) {
        let mut all = self.scheduler_reports().clone();
        all.insert(replica, report);
        self.store_scheduler_reports(all);
    }

    /// Drops the reports of the replicas that have left.
    pub(super) fn prune_scheduler_reports(&mut self) {
        self.store_scheduler_reports(self.scheduler_reports().clone());
    }

    fn store_scheduler_reports(&mut self, mut all: BTreeMap<u64, SchedulerReport>) {
        all.retain(|id, it| self.replica_info(*id).is_some() && *it != SchedulerReport::default());
        self.change_extension(self.at_present(), Record::Cell, |it| match all.is_empty() {
            true => it.remove(SettingKind::SchedulerReports),
            false => it.set(Setting::SchedulerReports(all.into())),
        });
    }

    pub(super) fn apply_protection(
        &mut self,
        at: ApplyContext,
        command: ProtectionCommand,
    ) -> Answer {
        match command {
            ProtectionCommand::MoveReservation { id, to } => self.move_reservation(at, id, to),
            ProtectionCommand::AcceptRisk { id, accepted } => self.accept_risk(at, id, accepted),
            ProtectionCommand::Data(command) => self.apply_data(at, command),
            ProtectionCommand::RecordImageCopy(copy) => self.add_image_copy(at, copy),
            ProtectionCommand::DropImageCopy(copy) => self.drop_image_copy(at, copy),
            ProtectionCommand::EvictTask { id } => self.evict_task(at, id),
            ProtectionCommand::ReportScheduler { replica, report } => {
                self.put_scheduler_report(replica, report);
                Ok(Change::SettingsChanged)
            }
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
