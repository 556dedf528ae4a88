//! The allocated resources of each host, in a flat table.
//!
//! Every placement changes these numbers, and published fleets share them until they change. They
//! are therefore stored apart from the host records, in rows without pointers. Copying a page of
//! rows touches one block of memory instead of the records of all neighbouring hosts.
//!
//! Guarantees: a row keeps its position while its host exists.
//!
//! Does not: track individual placements; `accounting` does.

use berth_model::{Bytes, HostId, Resources};
use imbl::Vector;
use std::sync::Arc;

/// The resources allocated to the container VMs and reservations on a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostLoad {
    /// Total CPU and memory charged to the host's container VMs and reservations.
    pub charged: Resources,
    /// Sum of the memory reservations.
    pub reserved: Bytes,
    /// Number of container VMs and reservations on the host.
    pub placed: u32,
}

/// A host whose load differs between two states of the fleet, or on which a placement was replaced
/// by another of the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadChange {
    pub row: u32,
    pub host: HostId,
    pub before: HostLoad,
    pub now: HostLoad,
}

/// A [`HostLoad`] and a change counter. Packed into 32 bytes, because a batch of placements copies
/// most pages of the copy-on-write table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HostLoadRow {
    charged: Resources,
    reserved: Bytes,
    placed: u32,
    /// Incremented on every change to the row, so that a diff also detects a placement that was
    /// replaced by another of the same size.
    version: u32,
}

impl HostLoadRow {
    fn load(&self) -> HostLoad {
        HostLoad { charged: self.charged, reserved: self.reserved, placed: self.placed }
    }
}

/// The loads of all hosts.
#[derive(Clone, Debug, Default)]
pub(super) struct HostLoadTable {
    rows: Vector<HostLoadRow>,
    /// The host that each row belongs to. A vacant row keeps the id of its previous host.
    hosts: Arc<Vec<HostId>>,
    vacant: Vector<u32>,
}

impl HostLoadTable {
    /// Allocates an empty row for a host, and returns the row number.
    pub fn add_host(&mut self, host: HostId) -> u32 {
        let hosts = Arc::make_mut(&mut self.hosts);
        let Some(number) = self.vacant.pop_back() else {
            self.rows.push_back(HostLoadRow::default());
            hosts.push(host);
            return u32::try_from(hosts.len() - 1).unwrap_or(u32::MAX);
        };
        hosts[number as usize] = host;
        // Bump the row's version, so that a diff reports a host that was removed and then added
        // again in the same row.
        self.change(number, |load| *load = HostLoad::default());
        number
    }

    /// Frees the row of a removed host, which must have no allocations left.
    pub fn remove_host(&mut self, number: u32) {
        if let Some(row) = self.rows.get_mut(number as usize) {
            row.version = row.version.wrapping_add(1);
            self.vacant.push_back(number);
        }
    }

    /// The number of rows, including vacant rows.
    pub fn rows(&self) -> usize {
        self.rows.len()
    }

    pub fn load(&self, row: u32) -> HostLoad {
        self.rows.get(row as usize).map_or_else(HostLoad::default, HostLoadRow::load)
    }

    pub fn change(&mut self, row: u32, change: impl FnOnce(&mut HostLoad)) {
        if let Some(row) = self.rows.get_mut(row as usize) {
            let mut load = row.load();
            change(&mut load);
            let HostLoad { charged, reserved, placed } = load;
            *row = HostLoadRow { charged, reserved, placed, version: row.version.wrapping_add(1) };
        }
    }

    /// Returns the rows that differ from `older`, in ascending order. Skips the pages that both
    /// tables share.
    pub fn changed(&self, older: &HostLoadTable) -> Vec<LoadChange> {
        let mut changes = Vec::new();
        let (mut older_pages, mut pages) = (older.rows.leaves(), self.rows.leaves());
        let (mut before, mut now): (&[HostLoadRow], &[HostLoadRow]) = (&[], &[]);
        let mut number = 0;
        let same_hosts = Arc::ptr_eq(&self.hosts, &older.hosts);
        loop {
            if now.is_empty() {
                let Some(page) = pages.next() else { return changes };
                now = page;
            }
            if before.is_empty() {
                before = older_pages.next().unwrap_or_default();
            }
            let count = if before.is_empty() { now.len() } else { now.len().min(before.len()) };
            if !std::ptr::eq(before.as_ptr(), now.as_ptr()) {
                for (at, (number, row)) in (number..).zip(&now[..count]).enumerate() {
                    let host = &self.hosts[number as usize];
                    let same_host = same_hosts || older.hosts.get(number as usize) == Some(host);
                    let before = before.get(at).filter(|_| same_host);
                    if before != Some(row) {
                        let before = before.map(HostLoadRow::load).unwrap_or_default();
                        changes.push(LoadChange {
                            row: number,
                            host: *host,
                            before,
                            now: row.load(),
                        });
                    }
                }
            }
            number += count as u32;
            now = &now[count..];
            before = before.get(count..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn host(number: u32) -> HostId {
        HostId::from_bytes(u128::from(number).to_be_bytes())
    }

    #[derive(Clone, Debug)]
    enum Step {
        Enter,
        Leave(usize),
        Hold(usize),
        /// Replaces a placement with another of the same size, which leaves the host's load
        /// unchanged.
        Swap(usize),
        /// Saves the current state as the baseline for later comparisons.
        Publish,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => Just(Step::Enter),
            1 => any::<usize>().prop_map(Step::Leave),
            6 => any::<usize>().prop_map(Step::Hold),
            1 => any::<usize>().prop_map(Step::Swap),
            1 => Just(Step::Publish),
        ]
    }

    proptest! {
        #[test]
        fn load_table_matches_map_model_and_reports_every_change(
            steps in prop::collection::vec(step(), 1..600),
        ) {
            let mut table = HostLoadTable::default();
            // The reference model of the table. Maps each row to its host, its number of
            // placements, and its number of changes.
            let mut model: BTreeMap<u32, (HostId, u32, u32)> = BTreeMap::new();
            let mut published = (table.clone(), model.clone());
            for (number, step) in (0..).zip(steps) {
                let rows: Vec<u32> = model.keys().copied().collect();
                let pick = |which: usize| (!rows.is_empty()).then(|| rows[which % rows.len()]);
                match step {
                    Step::Enter => {
                        let row = table.add_host(host(number));
                        prop_assert!(model.insert(row, (host(number), 0, 0)).is_none());
                    }
                    Step::Leave(which) => {
                        if let Some(row) = pick(which) {
                            table.remove_host(row);
                            model.remove(&row);
                        }
                    }
                    Step::Hold(which) => {
                        if let Some(row) = pick(which) {
                            table.change(row, |load| load.placed += 1);
                            let (_, placed, touched) = model.get_mut(&row).expect("a known row");
                            *placed += 1;
                            *touched += 1;
                        }
                    }
                    Step::Swap(which) => {
                        if let Some(row) = pick(which) {
                            table.change(row, |load| load.placed += 1);
                            table.change(row, |load| load.placed -= 1);
                            model.get_mut(&row).expect("a known row").2 += 1;
                        }
                    }
                    Step::Publish => published = (table.clone(), model.clone()),
                }
                let changes = table.changed(&published.0);
                for (row, (host, placed, touched)) in &model {
                    prop_assert_eq!(table.load(*row).placed, *placed);
                    let before = published.1.get(row).filter(|(before, ..)| before == host);
                    if before != Some(&(*host, *placed, *touched)) {
                        let change = changes.iter().find(|change| change.row == *row);
                        let change = change.map(|c| (c.host, c.before.placed, c.now.placed));
                        let before = before.map_or(0, |(_, placed, _)| *placed);
                        prop_assert_eq!(change, Some((*host, before, *placed)));
                    }
                }
            }
        }
    }
}
