//! An operator's maintenance outlasts the operation that had already closed the host: a rolling maintenance,
//! the drain of its cluster, or a shutdown.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::{Change, CommandBody, HostId};

impl Fleet {
    /// Returns the hosts in maintenance that the command puts into maintenance again.
    pub(in crate::fleet) fn closed_again_by(&self, body: &CommandBody) -> Vec<HostId> {
        let is_closed =
            |id: &HostId| self.has_safeguards() && self.host(*id).is_some_and(|it| it.maintenance);
        if let CommandBody::SetMaintenance { host, maintenance: true }
        | CommandBody::DrainHost { host } = body
        {
            Vec::from_iter(Some(*host).filter(is_closed))
        } else if let CommandBody::ChangeHosts { hosts, maintenance: Some(true), .. }
        | CommandBody::DrainHosts { hosts } = body
        {
            hosts.iter().copied().filter(is_closed).collect()
        } else {
            Vec::new()
        }
    }

    /// Returns the command's `change`, unless that is `Nothing` although a host now keeps its maintenance.
    pub(in crate::fleet) fn keep_maintenance(
        &mut self,
        at: ApplyContext,
        hosts: &[HostId],
        mut change: Change,
    ) -> Change {
        for &id in hosts {
            let Some(host) = self.host(id) else { continue };
            let (cluster, is_rolling) = (host.cluster, self.is_closed_by_rolling(host));
            let is_kept = (is_rolling && self.hand_over_to_rolling(at, cluster, id, true))
                | self.keep_after_cluster_drain(at, cluster, id)
                | self.keep_after_shutdown(id);
            if is_kept && change == Change::Nothing {
                change = Change::HostChanged { host: id };
            }
        }
        change
    }
}
