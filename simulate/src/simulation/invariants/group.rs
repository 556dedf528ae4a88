//! There is one leader per term and one membership per index. A removed replica is never elected.

use berth_raft::{FormerRole, Members, ReplicaId, Role, Status};
use std::collections::BTreeMap;

/// What replicas said of their group so far.
#[derive(Debug, Default)]
pub struct Group {
    leaders: BTreeMap<u64, ReplicaId>,
    /// By the entry that made it so.
    groups: BTreeMap<u64, Members>,
}

impl Group {
    /// The newest members that any replica knows.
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
        // Whom a replica talks to may be more than who is in its group.
        if (&known.voters, &known.outgoing) != (&members.voters, &members.outgoing) {
            let at = members.at;
            return Some(format!("replica {id} has another group at {at}: {members:?}, {known:?}"));
        }
        None
    }

    /// A learner that was given up may be called again; a voter may not.
    fn was_removed(&self, id: ReplicaId) -> bool {
        self.newest().is_some_and(|members| members.removed.get(&id) == Some(&FormerRole::Voter))
    }
}
