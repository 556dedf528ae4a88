//! Chooses the host for a restart by restart policy, if the container VM's labels limit its
//! restarts.
//!
//! Guarantees: the container VM stays on the host where it failed until its restarts there are used
//! up. It then moves to a host on which it has not recently failed, or stays if there is none. If
//! it fits on none of these hosts, it may go to any host, so these preferences never delay a
//! restart.
//!
//! Does not: count restarts; `fleet::restarts` does.

use crate::placement::{PlacementIndex, PlacementQuery};
use berth_model::availability::HaPolicy;
use berth_model::{ContainerVm, Placement};

/// Returns the host that a failed container VM's restart limits call for: its current host until
/// the restarts there are used up, then a host where it has not recently failed. `None` falls back
/// to normal placement.
pub(super) fn after_failures(
    index: &mut PlacementIndex,
    query: &PlacementQuery<'_>,
    vm: &ContainerVm,
) -> Option<Placement> {
    let (last, failures) = *vm.failed_on.last()?;
    let same = |index: &mut PlacementIndex| index.decide_among(query, |host| host == last);
    let other = |index: &mut PlacementIndex| {
        index.decide_among(query, |host| vm.failed_on.iter().all(|(failed, _)| *failed != host))
    };
    if failures <= HaPolicy::of(&vm.spec).restarts.unwrap_or(0) {
        same(index).or_else(|| other(index))
    } else {
        other(index).or_else(|| same(index))
    }
}
