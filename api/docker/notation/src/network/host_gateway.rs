//! The address `host-gateway` in `--add-host`.
//!
//! It stands for one fixed address, at which every gateway serves the published ports. The entry in
//! /etc/hosts therefore stays valid when the container changes its networks or its host.

pub const KEYWORD: &str = "host-gateway";

/// The value of `HOST_GATEWAY` in the switch's `gateway/rules.rs`. It is link-local, so it hides no
/// machine that a container could otherwise reach through a gateway.
pub const ADDRESS: &str = "169.254.1.2";

/// Converts the address of an `--add-host` entry in a request to the address in the spec.
pub fn resolve(requested: &str) -> &str {
    if requested == KEYWORD { ADDRESS } else { requested }
}

/// The inverse of [`resolve`].
pub fn show(address: &str) -> &str {
    if address == ADDRESS { KEYWORD } else { address }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolved_address_is_shown_as_requested() {
        for requested in [KEYWORD, "192.0.2.7", "::1"] {
            assert_eq!(show(resolve(requested)), requested);
        }
    }
}
