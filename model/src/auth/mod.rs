//! Tokens, roles and certificates.

pub mod certificate;
pub mod token;
