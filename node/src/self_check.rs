//! Finds the problems of this host that the leader cannot see, and turns them into host labels.
//!
//! Guarantees: a problem is reported once two checks in a row have found it, so a restart of the keeper is not.

use crate::agent::ListRuns;
use crate::mailbox::Mailbox;
use crate::session::LeaderContact;
use berth_model::self_check::{
    CERTIFICATE_LABEL, CLOCK_LABEL, KEEPER_LABEL, LEASES_LABEL, PAUSED_LABEL, is_expiring,
};
use berth_node_base::clock;
use berth_wire::tls::Tls;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(3);
/// This many short IDs fit into the value of a label.
const PAUSED_MAX: usize = 150;

pub(crate) type Problems = BTreeMap<&'static str, String>;

pub(crate) struct SelfCheck {
    pub tls: Tls,
    pub datastores: BTreeSet<String>,
    /// The datastores of the keeper, while it is connected.
    pub leases: watch::Receiver<Option<BTreeSet<String>>>,
    pub contact: watch::Receiver<LeaderContact>,
    pub agent: Mailbox<ListRuns>,
}

impl SelfCheck {
    pub fn start(self) -> watch::Receiver<Problems> {
        let (sender, receiver) = watch::channel(Problems::new());
        actix_rt::spawn(async move {
            let mut before = Problems::new();
            loop {
                tokio::time::sleep(PERIOD).await;
                let mut lasting = self.problems().await;
                let earlier = std::mem::replace(&mut before, lasting.clone());
                lasting.retain(|label, _| earlier.contains_key(label));
                sender.send_if_modified(|it| std::mem::replace(it, lasting) != *it);
            }
        });
        receiver
    }

    async fn problems(&self) -> Problems {
        let runs = self.agent.ask(ListRuns).await.unwrap_or_default();
        let paused = runs
            .iter()
            .filter(|run| run.has_disk_error())
            .map(|run| run.settings().container.short());
        let leases = self.leases.borrow();
        let unleased = leases.iter().flat_map(|it| self.datastores.difference(it)).cloned();
        let flag = |is_so: bool, word: &str| if is_so { word } else { "" }.to_owned();
        let all = [
            (
                CERTIFICATE_LABEL,
                flag(is_expiring(self.tls.expires_at_ms(), clock::now()), "expiring"),
            ),
            (CLOCK_LABEL, flag(self.contact.borrow().is_clock_wrong, "wrong")),
            (KEEPER_LABEL, flag(leases.is_none(), "down")),
            (LEASES_LABEL, Vec::from_iter(unleased).join(",")),
            (PAUSED_LABEL, Vec::from_iter(paused.take(PAUSED_MAX)).join(",")),
        ];
        all.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }
}
