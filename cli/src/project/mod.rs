//! The subcommands that work through the user's `docker` client, on the endpoint that it selects:
//! `berth files`, `berth compose` and `berth pod`.

pub mod compose;
mod docker;
pub mod files;
mod local;
mod plan;
pub mod pod;
mod pull;
mod push;
