//! Computes a host's directories as [tables](berth_model::tables).
//!
//! A table has shared rows, which come from a log, and the host's own rows, such as its local tasks.
//! No key is in both.
//!
//! Guarantees: the result equals that of [`super::directory_for`] and [`super::services_for`]. A
//! change to shared rows is computed and encoded once, however many hosts receive it.

use super::rows::{Difference, Pieces, RowLog, TableUpdate};
use super::services::{SentService, frontends, services_of};
use super::{SentDirectory, addresses, changed_peers, changes, networks, ports};
use crate::fleet::{Backends, Fleet, Members};
use berth_model::set_digest::SetDigest;
use berth_model::tables::{Table, TableChange};
use berth_model::{ClusterId, HostId, ServiceId};
use imbl::OrdMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The logs of all hosts. A log ends when no host receives its table.
#[derive(Debug, Default)]
pub struct SharedTables {
    logs: BTreeMap<LogKey, Weak<Mutex<SharedLog>>>,
    /// The number of entries at which those of ended logs are next removed.
    sweep_at: usize,
}

/// The tables that were last sent to a host.
#[derive(Debug, Default)]
pub struct SentTables {
    view: Arc<View>,
    tables: BTreeMap<Table, SentTable>,
}

/// A table, and all else that its shared rows depend on.
type LogKey = (Table, Option<ClusterId>, [bool; 2]);

/// One host's part of the fleet.
#[derive(Debug, Default)]
struct View {
    directory: SentDirectory,
    services: BTreeMap<ServiceId, SentService>,
}

#[derive(Debug, Default)]
struct SharedLog {
    rows: RowLog,
    /// The view at the log's end, of some host with this table.
    latest: Arc<View>,
}

#[derive(Debug)]
struct SentTable {
    digest: SetDigest,
    /// `None` for a table from an earlier session.
    source: Option<Source>,
}

#[derive(Debug)]
struct Source {
    key: LogKey,
    log: Arc<Mutex<SharedLog>>,
    position: u64,
    own_digest: SetDigest,
}

impl SentTables {
    /// Starts from the digests that a node has reported.
    pub fn resumed(digests: BTreeMap<Table, SetDigest>) -> SentTables {
        let held = |(table, digest)| (table, SentTable { digest, source: None });
        SentTables { view: Arc::default(), tables: digests.into_iter().map(held).collect() }
    }
}

impl SharedTables {
    /// Returns the changes to the tables of `host` since `sent`, and updates `sent`. A `fleet` that is
    /// older than that of an earlier call makes the logs undo and repeat the difference.
    pub fn update_for(
        &mut self,
        fleet: &Fleet,
        (host, has_services): (HostId, bool),
        sent: &mut SentTables,
    ) -> Option<TableUpdate> {
        let directory = SentDirectory::of(fleet, fleet.host(host)?, Some(&sent.view.directory));
        let services = if has_services { services_of(fleet, &directory) } else { BTreeMap::new() };
        let now = Arc::new(View { directory, services });
        let before = std::mem::replace(&mut sent.view, Arc::clone(&now));
        let mut previous = std::mem::take(&mut sent.tables);
        let mut update = TableUpdate { rows: VecDeque::new(), commit: Vec::new() };
        for table in now.tables(has_services) {
            let old = previous.remove(&table);
            let (new, change) = self.follow(table, [&before, &now], old);
            sent.tables.insert(table, new);
            if let Some((change, pieces)) = change {
                update.commit.push((table, change));
                update.rows.extend(pieces.into_iter().map(|piece| (table, piece)));
            }
        }
        update.commit.extend(previous.into_keys().map(|table| (table, TableChange::Removed)));
        (!update.is_empty()).then_some(update)
    }

    fn follow(
        &mut self,
        table: Table,
        [before, now]: [&Arc<View>; 2],
        sent: Option<SentTable>,
    ) -> (SentTable, Option<(TableChange, Pieces)>) {
        let (key, held) = (now.log_key(table), sent.as_ref().map(|it| it.digest));
        let source = sent.and_then(|it| it.source).filter(|it| it.key == key);
        let log = source.as_ref().map_or_else(|| self.open(key), |it| Arc::clone(&it.log));
        let mut shared = log.lock().unwrap_or_else(PoisonError::into_inner);
        shared.advance(table, now);
        let whole_own = || own_rows(table, &View::default(), now);
        let missed = source.and_then(|it| Some((shared.rows.since(it.position)?, it.own_digest)));
        let is_incremental = missed.is_some();
        let (own_digest, mut pieces) = if let Some((missed, own_digest)) = missed {
            let own = own_rows(table, before, now);
            let undone = (!own.is_empty()).then(|| own_rows(table, now, before).digest);
            // An own row may have been shared for a while, and then the log removes it.
            let may_be_removed = !missed.is_empty() && !now.has_same_own_sources(table, before);
            let set = if may_be_removed { whole_own().set } else { own.set };
            (
                own_digest + own.digest - undone.unwrap_or_default(),
                [own.removed, missed, set].concat(),
            )
        } else {
            let own = whole_own();
            (own.digest, own.set)
        };
        let (digest, position) = (shared.rows.digest + own_digest, shared.rows.end());
        let change = if held == Some(digest) {
            None
        } else if is_incremental {
            Some((TableChange::Changed(digest), pieces))
        } else {
            pieces.splice(..0, shared.rows.whole(|| shared_rows(table, &View::default(), now)));
            Some((TableChange::Replaced(digest), pieces))
        };
        drop(shared);
        (SentTable { digest, source: Some(Source { key, log, position, own_digest }) }, change)
    }

    fn open(&mut self, key: LogKey) -> Arc<Mutex<SharedLog>> {
        if let Some(log) = self.logs.get(&key).and_then(Weak::upgrade) {
            return log;
        }
        if self.logs.len() >= self.sweep_at {
            self.logs.retain(|_, log| log.strong_count() > 0);
            self.sweep_at = 2 * self.logs.len();
        }
        let log = Arc::default();
        self.logs.insert(key, Arc::downgrade(&log));
        log
    }
}

impl SharedLog {
    fn advance(&mut self, table: Table, now: &Arc<View>) {
        let before = std::mem::replace(&mut self.latest, Arc::clone(now));
        let change = shared_rows(table, &before, now);
        if !change.is_empty() {
            self.rows.append(change, &shared_rows(table, now, &before));
        }
    }
}

impl View {
    fn tables(&self, has_services: bool) -> impl Iterator<Item = Table> {
        [Table::Networks, Table::Ports, Table::Switches, Table::Addresses]
            .into_iter()
            .chain(self.directory.ranges.is_some().then_some(Table::Ranges))
            .chain(has_services.then_some(Table::Frontends))
            .chain(self.services.keys().copied().map(Table::Backends))
            .chain(self.directory.networks.keys().copied().map(Table::Members))
    }

    fn log_key(&self, table: Table) -> LogKey {
        let SentDirectory { cluster, alone, networks, peers, ranges, .. } = &self.directory;
        let has_own_cluster = cluster.is_some_and(|id| peers.contains_key(&id));
        match table {
            Table::Ports => (table, *cluster, [*alone, false]),
            Table::Switches => (table, *cluster, [has_own_cluster, false]),
            Table::Addresses if !networks.is_empty() => {
                (table, *cluster, [has_own_cluster, ranges.is_some()])
            }
            Table::Addresses
            | Table::Ranges
            | Table::Frontends
            | Table::Backends(_)
            | Table::Networks
            | Table::Members(_) => (table, None, [false; 2]),
        }
    }

    /// Whether the own rows of `table` cannot have changed at any time since `before`.
    fn has_same_own_sources(&self, table: Table, before: &View) -> bool {
        matches!(table, Table::Members(_)) && self.directory.local.ptr_eq(&before.directory.local)
    }
}

fn shared_rows(table: Table, before: &View, now: &View) -> Difference {
    let (old, new) = (&before.directory, &now.directory);
    match table {
        Table::Frontends | Table::Networks => Difference::default(),
        Table::Ranges => {
            let none = OrdMap::new();
            let [old, new] = [old, new].map(|it| it.ranges.as_ref().unwrap_or(&none));
            Difference::of(changes(old, new))
        }
        Table::Backends(id) => {
            let none = Backends::new();
            let [old, new] = [before, now].map(|it| it.services.get(&id));
            let [old, new] = [old, new].map(|service| service.map_or(&none, |it| &it.backends));
            Difference::of(changes(old, new))
        }
        Table::Members(id) => {
            let none = Members::new();
            let [old, new] = [old, new].map(|it| it.networks.get(&id).map_or(&none, |it| &it.1));
            Difference::of(changes(old, new))
        }
        Table::Ports => Difference::of(ports(old, new)),
        Table::Switches => {
            let changed = changed_peers(&old.peers, &new.peers).into_iter();
            let rows = changed.map(|host| (host, new.peer(host)));
            Difference::of(rows.filter(|(host, switch)| old.peer(*host) != *switch))
        }
        Table::Addresses => Difference::of(addresses(old, new)),
    }
}

fn own_rows(table: Table, before: &View, now: &View) -> Difference {
    let (old, new) = (&before.directory, &now.directory);
    match table {
        Table::Ranges | Table::Backends(_) | Table::Ports | Table::Addresses => {
            Difference::default()
        }
        Table::Frontends => Difference::of(frontends(&before.services, &now.services)),
        Table::Networks => Difference::of(networks(old, new)),
        Table::Members(id) => {
            let changed =
                changes(&old.local, &new.local).filter(|((network, _), _)| *network == id);
            Difference::of(changed.map(|((_, address), member)| (address, member)))
        }
        Table::Switches => {
            let partner = |of: &SentDirectory, host| {
                of.partners.get(&host).copied().filter(|_| of.peer(host).is_none())
            };
            let hosts: BTreeSet<_> = old.partners.keys().chain(new.partners.keys()).collect();
            let rows = hosts.into_iter().map(|host| (*host, partner(new, *host)));
            Difference::of(rows.filter(|(host, switch)| partner(old, *host) != *switch))
        }
    }
}
