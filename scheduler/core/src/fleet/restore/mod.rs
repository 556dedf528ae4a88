//! After a restore, the hosts and datastores are right and the backup is old.
//!
//! `scan` makes the records follow the disks. `runs` decides which runs and services of the backup
//! go on. This file has the holds, which keep controllers away from everything that remains in doubt.
//!
//! Guarantees: only an operator's command or newer evidence ends a hold.
//!
//! Does not: adopt running VMs; `cell::roll_call` does.

mod runs;
mod scan;
#[cfg(test)]
mod tests;

use super::admit::invalid;
use super::{ApplyContext, Fleet};
use berth_model::availability::BalancingMode;
use berth_model::change::Answer;
use berth_model::recovery::{Hold, RecoveryCommand};
use berth_model::session::Lineage;
use berth_model::{
    Change, Cluster, ClusterId, ClusterPolicy, DatastoreId, Extension, FeatureLevel, HostFacts,
    HostId, Record, Rejection, Setting, SettingKind, Timestamp,
};

/// Label of a volume that had to give up its name in a recovery.
pub(super) const FORMER_NAME: &str = "berth.former-name";

impl Fleet {
    /// Returns `None` until the cell has been created.
    pub fn lineage(&self) -> Option<Lineage> {
        let is_recovered = self.recovered_from().is_some();
        self.cell.map(|_| Lineage { incarnation: self.incarnation, is_recovered })
    }

    /// Returns the lowest number for a new replica. After a recovery without a backup, the earlier numbers
    /// are unknown, and an old disk under a reused number could pass its log off as current.
    pub fn lowest_new_replica(&self) -> u64 {
        if self.recovered_from() == Some(Timestamp(0)) { 101 } else { 1 }
    }

    pub fn hold_on(&self, record: &Record) -> Option<&Hold> {
        self.extension(record).hold()
    }

    /// Returns the holds that await an operator, those of container VMs first. A task is left to
    /// its service.
    pub fn holds(&self) -> impl Iterator<Item = (Record, &Hold)> {
        let all = self.recovered_from().into_iter().flat_map(|_| self.extensions());
        all.filter(|(_, it)| it.task().is_none())
            .filter_map(|(record, it)| Some((record, it.hold()?)))
    }

    pub(crate) fn are_moves_held(&self) -> bool {
        self.hold_on(&Record::Cell).is_some()
    }

    /// Raises a fleet that is about to be restored to this build's feature level, as its only replica
    /// would at its start. The backups of earlier releases then get the same protection.
    pub fn upgrade_for_restore(&mut self) {
        if self.feature_level < FeatureLevel::NEWEST {
            self.enter_level(self.at_present(), FeatureLevel::NEWEST);
        }
    }

    pub(crate) fn has_safeguards(&self) -> bool {
        self.feature_level >= FeatureLevel::SAFEGUARDS
    }

    pub(crate) fn recovered_from(&self) -> Option<Timestamp> {
        self.extension(&Record::Cell).recovered_from()
    }

    /// Marks everything that the backup would act on as needing evidence.
    pub(super) fn distrust_backup(&mut self) {
        if !self.has_safeguards() {
            return;
        }
        let at = self.at_present();
        self.change_extension(at, Record::Cell, |it| it.set(Setting::RecoveredFrom(at.time)));
        for id in self.datastores.clone().keys() {
            self.forget_extension(&Record::Datastore(*id));
        }
        for (endpoint, name) in self.volume_schedules.clone().keys() {
            self.put_hold(at, Record::VolumeSchedule(*endpoint, name.clone()), Hold::Retention);
        }
        for host in self.drains().map(|(host, _)| host).collect::<Vec<_>>() {
            self.put_hold(at, Record::Host(host), Hold::Drain);
        }
        self.cancel_volume_jobs(at);
        self.keep_all_leftovers(at);
        self.unconfirm_runs(at);
    }

    /// Holds a cluster's drain through its hosts, if the backup had none of them in a drain.
    fn hold_cluster_drains(&mut self, at: ApplyContext) {
        let hosts = |cluster: &Cluster| {
            Vec::from_iter(self.hosts_of(cluster.id).map(|it| Record::Host(it.id)))
        };
        let drained = self.clusters().filter(|it| it.drain.is_some()).map(hosts);
        let unheld = drained.filter(|all| all.iter().all(|it| self.hold_on(it).is_none()));
        for host in Vec::from_iter(unheld.flatten()) {
            self.put_hold(at, host, Hold::Drain);
        }
    }

    /// Suspends the moves that policies cause, because a VM or disk was placed after the backup.
    pub(super) fn note_newer_placement(&mut self, at: ApplyContext) {
        let balances = |cluster: &Cluster| {
            let cell = self.cell_balancing(cluster.id);
            [self.availability_policy(cluster.id).balancing.mode, cell.clusters, cell.storage]
                .contains(&BalancingMode::Automatic)
        };
        let has_policy = self.homes().next().is_some()
            || self.clusters().any(|it| balances(it) || it.policy.preemption)
            || !self.rules.rules.is_empty();
        if has_policy && self.recovered_from().is_some() {
            self.put_hold(at, Record::Cell, Hold::Moves);
        }
    }

    /// Registers a host. During the roll call, creates its cluster if that is newer than the backup,
    /// because the host could not report its VMs and disks otherwise.
    pub(super) fn register_host(
        &mut self,
        at: ApplyContext,
        id: HostId,
        facts: HostFacts,
    ) -> Answer {
        if self.roll_call.is_none()
            || !self.has_safeguards()
            || self.cluster_named(&facts.cluster).is_some()
        {
            return self.host_seen(at, id, facts);
        }
        self.atomically(|fleet| {
            let cluster = ClusterId::from_bytes(id.as_bytes().map(|byte| !byte));
            fleet.create_cluster(at, cluster, facts.cluster.clone(), ClusterPolicy::default())?;
            fleet.host_seen(at, id, facts)
        })
    }

    pub(super) fn apply_recovery(&mut self, at: ApplyContext, command: RecoveryCommand) -> Answer {
        match command {
            RecoveryCommand::WithoutBackup if self.recovered_from().is_none() => {
                let setting = Setting::RecoveredFrom(Timestamp(0));
                self.change_extension(at, Record::Cell, |it| it.set(setting));
            }
            RecoveryCommand::Found { datastore, disks } if self.needs_scan(datastore) => {
                self.disks_found(at, datastore, disks);
            }
            RecoveryCommand::Missing { datastore, records } if self.needs_scan(datastore) => {
                records.into_iter().for_each(|record| self.disk_missing(at, datastore, record));
            }
            RecoveryCommand::ImagesMissing { datastore, images } => {
                let is_missing =
                    |it: &berth_model::Image| it.datastores.len() > 1 && images.contains(&it.id);
                self.forget_copies_if(at, datastore, is_missing);
            }
            RecoveryCommand::Scanned(id) if self.needs_scan(id) => {
                self.change_extension(at, Record::Datastore(id), |it| it.set(Setting::Scanned));
            }
            RecoveryCommand::Release { record, datastore } => {
                self.check_no_roll_call()?;
                self.atomically(|fleet| fleet.release_hold(at, record, datastore))?;
            }
            RecoveryCommand::UseDelta { container, datastore } => {
                self.check_no_roll_call()?;
                self.atomically(|fleet| fleet.use_delta(at, container, datastore))?;
            }
            RecoveryCommand::WithoutBackup
            | RecoveryCommand::Found { .. }
            | RecoveryCommand::Missing { .. }
            | RecoveryCommand::Scanned(_) => return Ok(Change::Nothing),
        }
        Ok(Change::SettingsChanged)
    }

    fn release_hold(
        &mut self,
        at: ApplyContext,
        record: Record,
        chosen: Option<DatastoreId>,
    ) -> Result<(), Rejection> {
        let Some(hold) = self.hold_on(&record).cloned() else { return Ok(()) };
        self.end_hold(at, record.clone());
        match hold {
            Hold::OtherCopy(other) => self.choose_copy(at, &record, other, chosen),
            Hold::DiskMissing => self.forget_diskless(at, &record),
            Hold::Stopped
            | Hold::Unclaimed
            | Hold::Tasks
            | Hold::Drain
            | Hold::Retention
            | Hold::Moves
            | Hold::Unknown(_) => Ok(()),
        }
    }

    /// Removes the record of a container VM or volume that was removed after the backup.
    fn forget_diskless(&mut self, at: ApplyContext, record: &Record) -> Result<(), Rejection> {
        if let Some(unread) = self.datastores().find(|it| self.needs_scan(it.id)) {
            let rule = format!(
                "datastore {} has not been scanned; bring it back, or forget it",
                unread.name
            );
            return Err(invalid("hold to release yet", "disk-missing", &rule));
        }
        if let Record::ContainerVm(id) = record {
            self.remove_container(at, *id, false)?;
        } else if let Record::Volume(id) = record {
            self.remove_volume(at, *id, true)?;
        }
        Ok(())
    }

    /// Rejects the use of a disk of which an operator must first choose a copy.
    pub(super) fn check_one_copy(&self, record: &Record, name: &str) -> Result<(), Rejection> {
        match matches!(self.hold_on(record), Some(Hold::OtherCopy(_))) {
            true => Err(invalid("disk of", name, "two datastores have it; see `berth hold ls`")),
            false => Ok(()),
        }
    }

    fn put_hold(&mut self, at: ApplyContext, record: Record, hold: Hold) {
        self.change_extension(at, record, |it| it.set(Setting::Held(hold)));
    }

    pub(super) fn end_hold(&mut self, at: ApplyContext, record: Record) {
        if self.hold_on(&record).is_some() {
            self.change_extension(at, record, |it| it.remove(SettingKind::Held));
        }
    }

    /// Changes the settings of any existing record except an endpoint.
    pub(super) fn change_extension(
        &mut self,
        at: ApplyContext,
        record: Record,
        change: impl FnOnce(&mut Extension),
    ) {
        let mut extension = self.extension(&record).clone();
        change(&mut extension);
        if extension == *self.extension(&record) {
            return;
        }
        if let Record::ContainerVm(id) = record {
            self.change_container(at, id, |vm| vm.extension = extension);
        } else {
            self.put_extension(record, extension);
        }
    }
}
