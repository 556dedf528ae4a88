//! Tokens and revoked certificates.

pub(super) mod revocations;
mod sign_in;
pub(super) mod tokens;
mod users;
