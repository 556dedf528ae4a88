//! Tokens, roles and certificates.

pub mod certificate;
pub mod credentials;
pub mod sign_in;
pub mod token;
