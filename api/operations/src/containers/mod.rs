//! Operations on containers.

pub mod archive;
pub mod change;
pub mod compression;
mod cp_while_stopped;
pub mod create;
pub mod download;
pub mod exec;
pub mod files;
pub mod follow_migration;
pub mod guest_operations;
pub mod guest_replies;
pub mod input;
pub mod logs;
pub mod mounting;
pub mod output;
pub mod reservation;
pub mod run;
pub mod sizes;
