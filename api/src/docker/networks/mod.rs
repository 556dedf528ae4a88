//! Handlers of the network routes: an endpoint's networks and their attached containers.
//!
//! ```text
//!  create ──► CreateNetwork         delete, prune ──► RemoveNetwork
//!  attaching: for a new container ──► its NICs, and `bridge` with the first one
//!  connect, disconnect ──► the fleet ──► AwaitNics: until the guest has them
//! ```
//!
//! Guarantees: these handlers only wait for hosts and never configure them. Hosts get their
//! networks from the fleet.

pub(super) mod attaching;
pub(super) mod connect;
pub(super) mod create;
pub(super) mod prune;
pub(super) mod show;

use super::call::View;
use super::error::DockerError;

/// Maximum request body size.
const BODY_MAX: usize = 64 << 10;
/// Suffix of the error messages for requests that are refused until all hosts support networks.
const OLDER_HOSTS: &str = "some hosts run an older release";

/// Fails if the cell does not support networks yet.
fn check_supported(view: &View) -> Result<(), DockerError> {
    if view.fleet.knows_networks() {
        return Ok(());
    }
    Err(DockerError::not_implemented(format!(
        "user-defined networks are not supported yet; use bridge or none; {OLDER_HOSTS}"
    )))
}
