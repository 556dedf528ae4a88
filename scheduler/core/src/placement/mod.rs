//! Placement of container VMs and reservations. Filters determine the eligible hosts, and scores
//! pick one.
//!
//! Two implementations give the same result. [`scan`] checks every host of a fleet and is the
//! reference. [`PlacementIndex`] takes about a microsecond and also counts decisions
//! that are not committed yet. [`explain`] reports why no host fits: how many hosts each filter
//! refused, and the smallest change of the request that would help.
//!
//! Guarantees: the result is exact and deterministic. It is the eligible host with the best score,
//! and host order breaks ties.
//!
//! Does not: change the fleet. Apply validates every decision again.

mod datastore;
mod explain;
pub mod failover_capacity;
mod guides;
pub mod index;
mod query;
mod relax;
pub mod relocation;
pub mod scan;
mod score;
#[cfg(test)]
mod tests;
mod victims;

pub use crate::fleet::admit::{AdmissionRequest, Delta, FILTERS, HostFilter, LoadBasis};
pub use explain::explain;
pub(crate) use explain::{explain_briefly, explain_with};
pub use guides::Guides;
pub use index::{PlacementIndex, Ticket};
pub use query::PlacementQuery;
pub use score::{DatastoreScore, Score};
