//! Handlers of the network routes.

pub(super) mod connect;
pub(super) mod create;
pub(super) mod prune;
pub(super) mod show;

/// Maximum request body size.
const BODY_MAX: usize = 64 << 10;
