//! The subcommands that run the user's `docker` client against its current endpoint: `berth files`,
//! `berth compose` and `berth pod`.

pub mod compose;
mod docker;
pub mod files;
pub mod local;
mod plan;
pub mod pod;
mod pull;
mod push;
