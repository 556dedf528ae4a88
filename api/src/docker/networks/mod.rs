//! Networks: what an endpoint sees of them, and who is on them.
//!
//! ```text
//!  create ──► CreateNetwork         delete, prune ──► RemoveNetwork
//!  attaching: of a container that is made ──► its NICs, and `bridge` with the first one
//!  connect, disconnect ──► the fleet ──► AwaitNics: until the guest has them
//! ```
//! Promises: a host is only ever waited for, never told: it hears of networks from the fleet.

pub(super) mod attaching;
pub(super) mod connect;
pub(super) mod create;
pub(super) mod prune;
pub(super) mod show;

use super::call::View;
use super::error::DockerError;

/// Longest body.
const BODY_MAX: usize = 64 << 10;
/// Ends what is refused until all hosts know networks.
const OLDER: &str = "some hosts run an older release";

/// Whether the cell can have networks by now.
fn expect_known(view: &View) -> Result<(), DockerError> {
    if view.fleet.knows_networks() {
        return Ok(());
    }
    Err(DockerError::not_yet(format!(
        "networks of one's own are not supported yet; there are bridge and none; {OLDER}"
    )))
}
