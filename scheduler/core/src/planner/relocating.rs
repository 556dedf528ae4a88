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

/// Returns the preferred placement after failures, or `None` to fall back to normal placement.
pub(super) fn after_failures(
    mirror: &mut PlacementIndex,
    ask: &PlacementQuery<'_>,
    vm: &ContainerVm,
) -> Option<Placement> {
    let (last, failures) = *vm.failed_on.last()?;
    let same = |mirror: &mut PlacementIndex| mirror.decide_among(ask, |host| host == last);
    let other = |mirror: &mut PlacementIndex| {
        mirror.decide_among(ask, |host| vm.failed_on.iter().all(|(failed, _)| *failed != host))
    };
    if failures <= HaPolicy::of(&vm.spec).restarts.unwrap_or(0) {
        same(mirror).or_else(|| other(mirror))
    } else {
        other(mirror).or_else(|| same(mirror))
    }
}
