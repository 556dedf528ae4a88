//! The exit status of removed container VMs, kept briefly for clients that are waiting for them.
//!
//! Guarantees: the log is bounded. An entry is kept for at most five minutes of leader time, and
//! the oldest entries are evicted when there are more than [`DEPARTED_MAX`].

use crate::fleet::hash::{self, HashSum};
use berth_model::{ContainerId, Exit, Timestamp};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

pub(in crate::fleet) const DEPARTED_MAX: usize = 4096;
pub(in crate::fleet) const RETENTION_MS: u64 = 5 * 60 * 1000;

/// The record of a removed container VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departed {
    /// Exit status of the VM's last run; `None` if it never ran.
    pub exit: Option<Exit>,
    /// When the VM was removed.
    pub at: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::fleet) struct DepartedLog {
    by_id: OrdMap<ContainerId, Departed>,
    /// Index of the entries by removal time, oldest first.
    by_age: OrdSet<(Timestamp, ContainerId)>,
    hash: HashSum,
}

impl DepartedLog {
    pub fn get(&self, id: ContainerId) -> Option<&Departed> {
        self.by_id.get(&id)
    }

    pub fn add(&mut self, id: ContainerId, departed: Departed) {
        let at = departed.at;
        self.hash.add(hash::auxiliary_entry(&(id, &departed)));
        if let Some(before) = self.by_id.insert(id, departed) {
            self.hash.take(hash::auxiliary_entry(&(id, &before)));
            self.by_age.remove(&(before.at, id));
        }
        self.by_age.insert((at, id));
        while self.by_id.len() > DEPARTED_MAX {
            let Some((at, oldest)) = self.by_age.get_min().copied() else { break };
            self.forget(at, oldest);
        }
    }

    pub fn expire(&mut self, now: Timestamp) {
        while let Some((at, id)) = self.by_age.get_min().copied() {
            if at.0.saturating_add(RETENTION_MS) > now.0 {
                break;
            }
            self.forget(at, id);
        }
    }

    fn forget(&mut self, at: Timestamp, id: ContainerId) {
        self.by_age.remove(&(at, id));
        if let Some(departed) = self.by_id.remove(&id) {
            self.hash.take(hash::auxiliary_entry(&(id, &departed)));
        }
    }

    pub fn hash(&self) -> HashSum {
        self.hash
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ContainerId, &Departed)> {
        self.by_id.iter()
    }
}
