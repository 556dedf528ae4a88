//! Decides which applied objects belong to an input.
//!
//! An object belongs to each named set that has listed it, or else to the inputs without a name.
//! Guarantees: a prune removes an object only with its last set.

use berth_model::{CommandBody, Extension, Record, Setting};
use std::collections::BTreeSet;

/// The options of one apply.
#[derive(Clone)]
pub struct Scope {
    pub set: Option<String>,
    pub prune: bool,
}

impl Scope {
    /// Whether an object with these settings is removed if the input does not list it.
    pub fn removes(&self, object: &Extension) -> bool {
        self.prune && object.applied() && object.applied_sets().iter().eq(&self.set)
    }

    /// Returns the command that marks an object as applied. `sets` are its sets before the apply.
    pub fn mark(&self, record: Record, mut sets: BTreeSet<String>, is_listed: bool) -> CommandBody {
        sets.retain(|it| !self.prune || Some(it) != self.set.as_ref());
        sets.extend(self.set.clone().filter(|_| is_listed));
        let sets = (!sets.is_empty()).then(|| Setting::AppliedSets(sets.into()));
        let set = sets.into_iter().chain([Setting::Applied]).collect();
        CommandBody::ChangeSettings { record, set, remove: Vec::new() }
    }
}
