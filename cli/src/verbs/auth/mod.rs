//! Subcommands for tokens, certificates and the CA.

pub mod ca;
pub mod revocation;
pub mod rotation;
pub mod secret;
pub mod sharing;
pub mod token;
pub mod user;
