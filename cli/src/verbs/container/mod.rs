//! Subcommands that create, run, change and delete container VMs, and work inside them.

pub mod change;
pub mod create;
pub mod exec;
pub mod logs;
mod pull;
pub mod run;
mod settings;
mod syntax;
