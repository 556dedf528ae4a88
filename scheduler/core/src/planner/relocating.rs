//! Where a container VM goes that its restart policy starts again, if its labels count restarts.
//!
//! Guarantees: it stays where it failed until its restarts there are used up, then goes to a host that it has not
//! just failed on. Where there is none it stays, and where it does not fit any more it goes anywhere: none waits
//! for this. Does not: count; `fleet::restarts` does.

use crate::placement::{PlacementIndex, PlacementQuery};
use berth_model::availability::HaPolicy;
use berth_model::{ContainerVm, Placement};

/// `None` leaves it to placement.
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
