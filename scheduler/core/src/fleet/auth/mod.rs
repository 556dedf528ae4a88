//! Tokens and revoked certificates.

pub(super) mod revocations;
pub(super) mod tokens;
mod users;
