//! Restricts the capabilities of the container's processes.

use crate::error::{AgentError, ErrorContext as _};
use berth_model::guest::{CAPABILITY_NAMES, Capabilities};
use rustix::thread::{
    CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities,
};

/// Drops all capabilities except `allowed` from the bounding set, so that no later exec can regain
/// them. Requires `CAP_SETPCAP`, so call it before [`restrict`].
pub fn bound(allowed: Capabilities) -> Result<(), AgentError> {
    for (number, name) in CAPABILITY_NAMES.iter().enumerate() {
        let one = Capabilities(1 << number);
        if !allowed.contains(one) {
            remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(one.0))
                .during(|| format!("drop capability {name}"))?;
        }
    }
    Ok(())
}

/// Limits the calling process's capabilities to `allowed`. Needed only for a process that stays
/// root: switching to another user clears all capabilities.
pub fn restrict(allowed: Capabilities) -> Result<(), AgentError> {
    let allowed = CapabilitySet::from_bits_retain(allowed.0);
    let sets = CapabilitySets {
        effective: allowed,
        permitted: allowed,
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, sets).during(|| "set capabilities")
}
