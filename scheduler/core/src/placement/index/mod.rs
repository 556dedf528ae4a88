//! The placement index: a dense copy of a fleet that gives the same result as the full scan, in
//! about a microsecond.
//!
//! ```text
//!  fleet ──diff──► rows (hosts, datastores) ──journal──► class of a shape: tree of keys ──► least
//!                   ▲                                        rules, quotas: checks in the search
//!  take ── ticket ──┘
//! ```
//!
//! - [`dense`]: the relevant fields of hosts and datastores, in rows. Hosts are the leaves of
//!   [`layout`].
//! - [`shape`], [`class`]: equivalent requests share a tree of scores. A query first applies the
//!   changes since the last query of its shape, so an unused shape costs nothing.
//! - [`direct`]: a request that may use only a few clusters, or has a rare shape, checks hosts without
//!   a tree.
//! - [`checks`]: conditions that depend on counts (rules, quotas, failover capacity) are checked
//!   during the branch-and-bound search. The checks are exact and can prune a whole fault domain.
//! - [`failover_capacity`](super::failover_capacity): restart plans and slots, checked last and
//!   only for hosts that would win.
//! - [`tickets`]: pending decisions count until they are settled and the next fleet is loaded.
//!
//! Guarantees: [`PlacementIndex::decide`] returns the same result as `scan::decide` on the fleet
//! with every ticket applied (property tests check this).
//!
//! Does not: change the fleet or have the final say. Apply validates every decision again.

mod capabilities;
mod checks;
mod class;
mod decide;
mod dense;
mod direct;
mod gates;
mod journal;
mod layout;
mod numa;
mod room;
mod shape;
mod stores;
mod sync;
mod take;
mod tickets;
mod tree;
mod views;

pub use tickets::Ticket;

use super::failover_capacity::FailoverCapacity;
use super::{Guides, PlacementQuery};
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use berth_model::{EndpointId, HostId, Rule};
use class::ShapeClasses;
use dense::Dense;
use journal::Journal;
use std::collections::BTreeMap;
use std::sync::Arc;
use tickets::Tickets;
use views::CountsViews;

/// The placement index of one fleet. See the module documentation.
#[derive(Debug)]
pub struct PlacementIndex {
    fleet: Arc<Fleet>,
    /// Whether the index must be rebuilt before the next decision, because hosts were added,
    /// removed or moved in the topology, or policies changed.
    stale: bool,
    /// The fleet's rules when they were last loaded.
    rules: Vec<Arc<Rule>>,
    guides: Guides,
    /// Number of placements since the bin-packing cost model was last learned.
    arrivals: u64,
    placed_when_learned: u64,
    dense: Dense,
    hosts: Journal,
    stores: Journal,
    classes: ShapeClasses,
    views: CountsViews,
    tickets: Tickets,
    /// A cluster's tracker is built when new demand first needs it. A failover does not.
    failover_capacity: FailoverCapacity,
    /// Cache of the last request's endpoint, labels and matched rules. Consecutive requests are
    /// usually alike.
    matched: (EndpointId, BTreeMap<String, String>, Arc<MatchedRules>),
    /// The host that the last placement decision chose, and its leaf in the score tree. Cached for
    /// the call of `take` that usually follows.
    latest: (HostId, usize),
    /// A copy of the fleet with every proposed, uncommitted placement applied. Built lazily.
    projected: Option<Arc<Fleet>>,
    /// Whether a proposed, uncommitted placement has added load to a host since `projected` was
    /// built, so that the host loads in `projected` are outdated.
    has_unprojected_load: bool,
}

impl PlacementIndex {
    pub fn new(fleet: Arc<Fleet>) -> Self {
        let guides = Guides::learn(&fleet);
        PlacementIndex {
            dense: Dense::default(),
            fleet,
            stale: true,
            rules: Vec::new(),
            guides,
            arrivals: 0,
            placed_when_learned: 0,
            hosts: Journal::default(),
            stores: Journal::default(),
            classes: ShapeClasses::default(),
            views: CountsViews::default(),
            tickets: Tickets::default(),
            failover_capacity: FailoverCapacity::default(),
            matched: (EndpointId::SYSTEM, BTreeMap::new(), Arc::default()),
            latest: (HostId::from_bytes([0; 16]), usize::MAX),
            projected: None,
            has_unprojected_load: false,
        }
    }

    /// Whether the index counts a decision that its fleet does not show.
    pub(crate) fn has_tickets(&self) -> bool {
        !self.tickets.is_empty()
    }

    /// Grows with each host that a decision refuses for lack of failover capacity, which is costly.
    pub(crate) fn failover_refusals(&self) -> u64 {
        self.failover_capacity.refusals
    }

    #[cfg(test)]
    pub(crate) fn failover_checks(&self) -> u64 {
        self.failover_capacity.checks
    }

    /// The fleet that was last loaded into the index.
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.fleet
    }

    /// Returns the rules that match a request.
    pub fn matched(&mut self, query: &PlacementQuery<'_>) -> Arc<MatchedRules> {
        if query.lost_in.is_some() {
            return Arc::new(query.matched(&self.fleet));
        }
        let (endpoint, labels, matched) = &self.matched;
        if *endpoint == query.endpoint && labels == query.labels {
            return Arc::clone(matched);
        }
        let matched = Arc::new(query.matched(&self.fleet));
        self.matched = (query.endpoint, query.labels.clone(), Arc::clone(&matched));
        matched
    }

    /// Resets the cache of matched rules, because the rules may have changed.
    fn reset_matched_rules(&mut self) {
        let matched = self.fleet.matched(EndpointId::SYSTEM, &BTreeMap::new());
        self.matched = (EndpointId::SYSTEM, BTreeMap::new(), Arc::new(matched));
    }

    /// The learned bin-packing cost model, which the full scan also uses.
    pub fn guides(&self) -> &Guides {
        &self.guides
    }
}
