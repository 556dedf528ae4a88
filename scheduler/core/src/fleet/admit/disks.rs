//! Assigns the disks of a placement to datastores.
//!
//! Guarantees: the search is exact. If any assignment of the delta disk and the other disks to
//! reachable datastores fits, it is found. The search backtracks, takes the largest disk and the
//! tightest datastore first, and skips equivalent choices. It is bounded by [`STEPS_MAX`]; a host
//! that exceeds the bound is refused as too small. A test in `fleet::tests::policies` compares the
//! result with a brute-force search.

use super::{AdmissionRequest, Delta};
use crate::fleet::Fleet;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::{Bytes, Datastore, DatastoreId, Host};
use std::collections::BTreeMap;

/// Maximum number of steps in one backtracking search for datastores. Assigning sixteen disks to a
/// dozen datastores seldom takes a hundred steps.
const STEPS_MAX: u32 = 50_000;

/// The datastores chosen for the disks other than the delta disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks<'a> {
    Anywhere,
    /// One datastore for each disk of the demand, in the same order.
    At(&'a [DatastoreId]),
}

/// A disk to create, and the datastores that could hold it if no other disk were created.
struct NewDisk {
    /// Index in the demand's disks; `None` for the delta disk.
    position: Option<usize>,
    size: Bytes,
    candidates: Vec<DatastoreId>,
}

/// The constraints on the datastore of one disk. A datastore's class also counts as its label
/// `class`, so that a request can select by it.
struct DatastoreConstraints<'a> {
    name: &'a str,
    size: Bytes,
    labels: &'a BTreeMap<String, String>,
    /// If set, the only allowed datastore.
    fixed: Option<DatastoreId>,
}

/// The datastores for the delta disk, if it is to be created, and for the other disks.
pub type DiskAssignment = (Option<DatastoreId>, Vec<DatastoreId>);

impl Fleet {
    /// Chooses a datastore for each new disk, or refuses the host if the disks do not fit.
    pub fn choose_disks(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
    ) -> Result<DiskAssignment, PlacementRefusal> {
        self.choose_disks_sharing(host, request, |_| false)
    }

    /// Like [`Self::choose_disks`], but a disk whose position `was_shared` gets a shared datastore if the host
    /// has a suitable one. If that is full, the host is refused.
    pub(in crate::fleet) fn choose_disks_sharing(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
        was_shared: impl Fn(Option<usize>) -> bool,
    ) -> Result<DiskAssignment, PlacementRefusal> {
        let mut parts = self.new_disks_for(host, request)?;
        let is_shared = |id: &DatastoreId| self.datastore(*id).is_some_and(|it| it.hosts.len() > 1);
        for part in parts
            .iter_mut()
            .filter(|it| was_shared(it.position) && it.candidates.iter().any(is_shared))
        {
            part.candidates.retain(is_shared);
        }
        if let Some(together) = self.disks_together(request).filter(|_| parts.len() > 1) {
            return self.assign_to_one_datastore(host, &parts, request).ok_or_else(|| {
                PlacementRefusal::RuleBroken {
                    rule: together.rule.id,
                    name: together.rule.name.clone(),
                    kind: together.kind().name().to_owned(),
                }
            });
        }
        parts.sort_by(|a, b| (b.size, a.position).cmp(&(a.size, b.position)));
        let mut free = BTreeMap::new();
        for id in parts.iter().flat_map(|part| &part.candidates) {
            free.entry(*id).or_insert_with(|| {
                self.datastore(*id).map_or(Bytes::ZERO, |store| self.free_for_host(host, store))
            });
        }
        let mut search = DiskSearch { parts: &parts, free, chosen: Vec::new(), steps: 0 };
        if !search.solve() {
            return Err(search.refusal());
        }
        let taken = std::mem::take(&mut search.chosen);
        Ok(assign_disks(&parts, &taken, request.demand.disks.len()))
    }

    /// Returns the space on `datastore` that `host` may use for new disks. This is zero if the
    /// host's node reports the datastore as slow. Existing disks are not affected.
    pub fn free_for_host(&self, host: &Host, datastore: &Datastore) -> Bytes {
        if self.makes_disks(host, datastore.id) {
            self.free_on_datastore(datastore)
        } else {
            Bytes::ZERO
        }
    }

    /// Returns whether a datastore meets the constraints of at least one requested disk. Ignores
    /// the datastore's free space and which hosts reach it.
    pub(in super::super) fn suits_any_disk(
        &self,
        store: &Datastore,
        request: &AdmissionRequest<'_>,
    ) -> bool {
        // Use the demand's datastore constraint instead of the datastore already chosen for the
        // delta disk, so that other suitable datastores match too.
        let delta = match (request.delta, request.demand.datastore) {
            (Delta::Placed(_), _) => request.delta,
            (Delta::Anywhere, _) if request.demand.disk == Bytes::ZERO => Delta::Anywhere,
            (Delta::New(_) | Delta::Anywhere, Some(pinned)) => Delta::New(pinned),
            (Delta::New(_), None) if request.demand.disk == Bytes::ZERO => Delta::New(store.id),
            (Delta::New(_) | Delta::Anywhere, None) => Delta::Anywhere,
        };
        let request = AdmissionRequest { delta, disks: Disks::Anywhere, ..*request };
        constraints(&request).any(|(_, required)| suits(store, &required))
    }

    /// Returns the largest size that the demand's disk at `position` could have on this host,
    /// ignoring the other disks.
    pub fn room_for_disk(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
        position: usize,
    ) -> Bytes {
        let required = constraints(request).find(|(at, _)| *at == Some(position));
        let stores =
            required.and_then(|(_, required)| self.candidates(host, request, &required).ok());
        let room = |id| self.datastore(id).map(|store| self.free_for_host(host, store));
        stores.into_iter().flatten().filter_map(room).max().unwrap_or(Bytes::ZERO)
    }

    fn new_disks_for(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
    ) -> Result<Vec<NewDisk>, PlacementRefusal> {
        let mut parts = Vec::new();
        for (position, required) in constraints(request) {
            let candidates = self.candidates(host, request, &required)?;
            parts.push(NewDisk { position, size: required.size, candidates });
        }
        Ok(parts)
    }

    /// Returns the reachable datastores that meet the disk's constraints and the rules. Ignores
    /// free space.
    fn candidates(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
        required: &DatastoreConstraints<'_>,
    ) -> Result<Vec<DatastoreId>, PlacementRefusal> {
        let reachable = &host.facts.datastores;
        if let Some(datastore) = required.fixed.filter(|id| !reachable.contains_key(id)) {
            return Err(PlacementRefusal::DatastoreUnreachable { datastore });
        }
        let mut refusal = PlacementRefusal::NoSuchDatastore { disk: required.name.to_owned() };
        let mut candidates = Vec::new();
        for store in reachable.keys().filter_map(|id| self.datastore(*id)) {
            if !suits(store, required) {
                continue;
            }
            match self.rule_against_datastore(store, request) {
                Ok(()) => candidates.push(store.id),
                Err(refused) => refusal = refused,
            }
        }
        if candidates.is_empty() { Err(refusal) } else { Ok(candidates) }
    }

    /// Puts all disks on a single datastore, choosing the tightest fit.
    fn assign_to_one_datastore(
        &self,
        host: &Host,
        parts: &[NewDisk],
        request: &AdmissionRequest<'_>,
    ) -> Option<DiskAssignment> {
        let needed: Bytes = parts.iter().map(|part| part.size).sum();
        let first = parts.first()?;
        let fits = |id: &DatastoreId| {
            let free = self.free_for_host(host, self.datastore(*id)?);
            let allowed = parts.iter().all(|part| part.candidates.contains(id));
            (allowed && needed <= free).then_some((free, *id))
        };
        let (_, id) = first.candidates.iter().filter_map(fits).min()?;
        Some(assign_disks(parts, &vec![id; parts.len()], request.demand.disks.len()))
    }
}

/// Returns each new disk's index in the demand and its constraints. The delta disk is first and has
/// no index.
fn constraints<'a>(
    request: &AdmissionRequest<'a>,
) -> impl Iterator<Item = (Option<usize>, DatastoreConstraints<'a>)> {
    let (demand, disks) = (request.demand, request.disks);
    let delta = match request.delta {
        Delta::Placed(_) => None,
        Delta::Anywhere if demand.disk == Bytes::ZERO => None,
        Delta::Anywhere => Some(None),
        Delta::New(id) => Some(Some(id)),
    };
    let delta = delta.map(|fixed| DatastoreConstraints {
        name: "delta",
        size: demand.disk,
        labels: &demand.datastore_labels,
        fixed,
    });
    let others = demand.disks.iter().enumerate().map(move |(position, disk)| {
        let chosen = match disks {
            Disks::Anywhere => None,
            Disks::At(ids) => ids.get(position).copied(),
        };
        let fixed = chosen.or(disk.datastore);
        let required =
            DatastoreConstraints { name: &disk.name, size: disk.size, labels: &disk.labels, fixed };
        (Some(position), required)
    });
    delta.map(|required| (None, required)).into_iter().chain(others)
}

fn suits(store: &Datastore, required: &DatastoreConstraints<'_>) -> bool {
    required.fixed.is_none_or(|fixed| fixed == store.id)
        && required.labels.iter().all(|(name, value)| {
            store.meta.labels.get(name) == Some(value)
                || (name == "class" && !store.class.is_empty() && store.class == *value)
        })
}

fn assign_disks(parts: &[NewDisk], chosen: &[DatastoreId], disks: usize) -> DiskAssignment {
    let mut others = vec![DatastoreId::from_bytes([0; 16]); disks];
    let mut delta = None;
    for (part, id) in parts.iter().zip(chosen) {
        match part.position {
            None => delta = Some(*id),
            Some(position) => others[position] = *id,
        }
    }
    (delta, others)
}

/// The state of the backtracking search.
struct DiskSearch<'a> {
    /// The disks to place, largest first.
    parts: &'a [NewDisk],
    free: BTreeMap<DatastoreId, Bytes>,
    /// The datastore chosen for each disk placed so far.
    chosen: Vec<DatastoreId>,
    steps: u32,
}

impl DiskSearch<'_> {
    fn solve(&mut self) -> bool {
        let Some(part) = self.parts.get(self.chosen.len()) else { return true };
        let mut tried = Vec::new();
        for (free, id) in self.fitting(part) {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return false;
            }
            // Two datastores that have equal free space and are candidates for the same disks are
            // interchangeable, so the search tries only one of them.
            let shape = (free, self.candidate_mask(id));
            if tried.contains(&shape) {
                continue;
            }
            tried.push(shape);
            self.chosen.push(id);
            self.free.insert(id, free - part.size);
            if self.solve() {
                return true;
            }
            self.free.insert(id, free);
            self.chosen.pop();
        }
        false
    }

    /// Returns the datastores with space for the disk, tightest fit first.
    fn fitting(&self, part: &NewDisk) -> Vec<(Bytes, DatastoreId)> {
        let mut fitting: Vec<(Bytes, DatastoreId)> = part
            .candidates
            .iter()
            .filter_map(|id| self.free.get(id).map(|free| (*free, *id)))
            .filter(|(free, _)| part.size <= *free)
            .collect();
        fitting.sort_unstable();
        fitting
    }

    /// Returns a bit mask in which bit `n` is set if the datastore is a candidate for disk `n`.
    fn candidate_mask(&self, id: DatastoreId) -> u32 {
        let parts = self.parts.iter().enumerate();
        parts.fold(0, |set, (n, part)| set | u32::from(part.candidates.contains(&id)) << n)
    }

    fn refusal(&self) -> PlacementRefusal {
        // The refusal names the size of the largest disk that fits on no datastore even by itself.
        // If each disk fits by itself, the refusal names the total size of all disks.
        let max_free = |part: &NewDisk| {
            part.candidates.iter().filter_map(|id| self.free.get(id)).max().copied()
        };
        for part in self.parts {
            let free = max_free(part).unwrap_or(Bytes::ZERO);
            if part.size > free {
                return PlacementRefusal::DiskShort { needed: part.size, free };
            }
        }
        PlacementRefusal::DiskShort {
            needed: self.parts.iter().map(|part| part.size).sum(),
            free: self.free.values().copied().sum(),
        }
    }
}

pub(super) fn datastores(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let reachable = &host.facts.datastores;
    let mut new_disks = constraints(request);
    let first = new_disks.next();
    if reachable.is_empty() && (first.is_some() || request.image.is_some() || !request.is_new()) {
        return Err(PlacementRefusal::NoDatastore);
    }
    if request
        .image
        .is_some_and(|with_image| !with_image.iter().any(|id| reachable.contains_key(id)))
    {
        return Err(PlacementRefusal::ImageUnreachable);
    }
    if let Delta::Placed(datastore) = request.delta
        && !reachable.contains_key(&datastore)
    {
        return Err(PlacementRefusal::DatastoreUnreachable { datastore });
    }
    match (first, new_disks.next()) {
        (None, _) => Ok(()),
        (Some((_, only)), None) => fleet.check_single_disk(host, request, &only),
        (Some(_), Some(_)) => fleet.choose_disks(host, request).map(drop),
    }
}

impl Fleet {
    /// Fast path for the usual case of a single disk, which needs no search.
    fn check_single_disk(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
        required: &DatastoreConstraints<'_>,
    ) -> Result<(), PlacementRefusal> {
        let needed = required.size;
        if let Some(datastore) = required.fixed {
            let is_reachable = host.facts.datastores.contains_key(&datastore);
            let Some(store) = self.datastore(datastore).filter(|_| is_reachable) else {
                return Err(PlacementRefusal::DatastoreUnreachable { datastore });
            };
            if !suits(store, required) {
                return Err(PlacementRefusal::NoSuchDatastore { disk: required.name.to_owned() });
            }
            if !request.matched.required.is_empty() {
                self.rule_against_datastore(store, request)?;
            }
            let free = self.free_for_host(host, store);
            return if needed > free {
                Err(self.lack_of_space(store, needed, free))
            } else {
                Ok(())
            };
        }
        let stores = self.candidates(host, request, required)?.into_iter();
        let stores = stores.filter_map(|id| self.datastore(id));
        match stores.map(|it| (self.free_for_host(host, it), it)).max_by_key(|(free, _)| *free) {
            Some((free, store)) if needed > free => Err(self.lack_of_space(store, needed, free)),
            Some(_) | None => Ok(()),
        }
    }
}
