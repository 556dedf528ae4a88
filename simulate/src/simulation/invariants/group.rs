//! There is one leader per term and one membership per index. A removed replica is never elected.

use berth_raft::{FormerRole, Members, ReplicaId, Role, Status};
use std::collections::BTreeMap;

/// The leaders and memberships that replicas have reported so far.
#[derive(Debug, Default)]
pub struct Group {
    leaders: BTreeMap<u64, ReplicaId>,
    /// Memberships, keyed by the index of the log entry that established them.
    groups: BTreeMap<u64, Members>,
}

impl Group {
    /// Returns the newest membership that any replica has reported.
    pub fn newest(&self) -> Option<&Members> {
        self.groups.last_key_value().map(|(_, members)| members)
    }

    pub fn check(&mut self, status: &Status, members: &Members) -> Option<String> {
        let id = status.id;
        if status.role == Role::Leader {
            let term = status.term;
            match self.leaders.insert(term, id) {
                Some(leader) if leader != id => {
                    return Some(format!("replicas {leader} and {id} lead term {term}"));
                }
                Some(_) => {}
                None if self.was_removed(id) => {
                    return Some(format!("replica {id} was removed and leads term {term}"));
                }
                None => {}
            }
        }
        if members.is_empty() {
            return None;
        }
        let known = self.groups.entry(members.at).or_insert_with(|| members.clone());
        // Compare only the voter sets of the two memberships, because a replica may also know peers
        // that are outside its Raft group.
        if (&known.voters, &known.outgoing) != (&members.voters, &members.outgoing) {
            let at = members.at;
            return Some(format!("replica {id} has another group at {at}: {members:?}, {known:?}"));
        }
        None
    }

    /// Returns whether `id` was removed as a voter. A removed learner may be added again, but a
    /// removed voter may not.
    fn was_removed(&self, id: ReplicaId) -> bool {
        self.newest().is_some_and(|members| members.removed.get(&id) == Some(&FormerRole::Voter))
    }
}
