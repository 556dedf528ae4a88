//! Schedules for recurring snapshots and backups of an endpoint's volumes.
//!
//! Does not: decide when a job is due, or start it. The leader does, with the same jobs that users
//! start.

use super::check_path_component;
use crate::fleet::admit::invalid;
use crate::fleet::rules::check_selector;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::event::Subject;
use berth_model::placement::rule::Term;
use berth_model::volume::{MANUAL, SNAPSHOTS_MAX};
use berth_model::volume_data::{DATA_LABEL, moved_path};
use berth_model::{ChangedPart, EndpointId, Record, Rejection, VolumeSchedule};
use std::ops::RangeInclusive;
use std::sync::Arc;

const EVERY_MINUTES: RangeInclusive<u32> = 5..=366 * 24 * 60;
const BACKUPS_MAX: u16 = 1000;

impl Fleet {
    pub fn volume_schedule(&self, endpoint: EndpointId, name: &str) -> Option<&VolumeSchedule> {
        self.volume_schedules.get(&(endpoint, name.to_owned())).map(AsRef::as_ref)
    }

    /// Returns the schedules of all endpoints as (endpoint, name, schedule).
    pub fn volume_schedules(&self) -> impl Iterator<Item = (EndpointId, &str, &VolumeSchedule)> {
        let schedules = self.volume_schedules.iter();
        schedules.map(|((endpoint, name), schedule)| (*endpoint, name.as_str(), &**schedule))
    }

    /// Sets a schedule, or removes it if `schedule` is `None`. Only cell operators may do this.
    /// Existing snapshots and backups remain.
    pub(in crate::fleet) fn set_volume_schedule(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        name: String,
        schedule: Option<VolumeSchedule>,
    ) -> Answer {
        if at.endpoint != EndpointId::SYSTEM || !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        let record = berth_model::Record::VolumeSchedule(endpoint, name.clone());
        if self.volume_schedule(endpoint, &name) == schedule.as_ref() {
            self.end_hold(at, record);
            return Ok(Change::Nothing);
        }
        if let Some(schedule) = &schedule {
            // The schedule's name becomes part of the names of its snapshots and backups.
            check_path_component("schedule name", &name)?;
            if name == MANUAL {
                let rule = "the name is reserved for manual snapshots and backups";
                return Err(invalid("schedule name", &name, rule));
            }
            check_schedule(schedule)?;
        }
        self.end_hold(at, record);
        self.put_volume_schedule((endpoint, name), schedule);
        self.emit_change(at, endpoint, Subject::Endpoint(endpoint), ChangedPart::VolumeSchedules);
        Ok(Change::EndpointConfigured { endpoint })
    }

    /// Adds the new path of a moved directory to the schedules that name it. They keep the old path,
    /// which may get new data.
    pub(super) fn extend_schedules(&mut self, at: ApplyContext, from: &str, to: &str) {
        let all = self.volume_schedules.clone();
        for (key, old) in all.into_iter().filter(|it| it.0.0 == at.endpoint) {
            let mut new = VolumeSchedule::clone(&old);
            for term in &mut new.selector.terms {
                if let Term::In(label, names) = term
                    && label == DATA_LABEL
                {
                    names.extend(names.clone().iter().map(|it| moved_path(it, from, to)));
                }
            }
            if new != *old && check_schedule(&new).is_ok() {
                self.put_volume_schedule(key, Some(new));
                self.emit_change(
                    at,
                    at.endpoint,
                    Subject::Endpoint(at.endpoint),
                    ChangedPart::VolumeSchedules,
                );
            }
        }
    }

    /// Removes all schedules of a deleted endpoint.
    pub(in crate::fleet) fn forget_volume_schedules(&mut self, endpoint: EndpointId) {
        let own = self.volume_schedules().filter(|(owner, _, _)| *owner == endpoint);
        let names: Vec<String> = own.map(|(_, name, _)| name.to_owned()).collect();
        names.into_iter().for_each(|name| self.put_volume_schedule((endpoint, name), None));
    }

    fn put_volume_schedule(&mut self, key: (EndpointId, String), schedule: Option<VolumeSchedule>) {
        let before = match schedule {
            Some(schedule) => {
                self.hash.add(hash::volume_schedule(&key, &schedule));
                self.volume_schedules.insert(key.clone(), Arc::new(schedule))
            }
            None => {
                self.forget_extension(&Record::VolumeSchedule(key.0, key.1.clone()));
                self.volume_schedules.remove(&key)
            }
        };
        if let Some(before) = before {
            self.hash.take(hash::volume_schedule(&key, &before));
        }
    }
}

fn check_schedule(schedule: &VolumeSchedule) -> Result<(), Rejection> {
    let VolumeSchedule { selector, every_minutes, keep, store } = schedule;
    check_selector(selector)?;
    if !EVERY_MINUTES.contains(every_minutes) {
        let every = format!("{every_minutes} minutes");
        return Err(invalid("schedule interval", &every, "must be between 5 minutes and 366 days"));
    }
    let keep_max = match store {
        Some(store) => {
            check_path_component("backup store", store)?;
            BACKUPS_MAX
        }
        // Retain at most one fewer than a volume's maximum number of snapshots, because the
        // schedule takes a new snapshot before it deletes the oldest.
        None => SNAPSHOTS_MAX as u16 - 1,
    };
    if !(1..=keep_max).contains(keep) {
        return Err(invalid(
            "retention count",
            &keep.to_string(),
            &format!("must be between 1 and {keep_max}"),
        ));
    }
    Ok(())
}
