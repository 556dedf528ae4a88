//! Handlers of the container routes, with one file for each group of routes.

pub mod attach;
mod awaited_run;
pub mod change;
pub mod compression;
pub mod create;
pub mod download;
pub mod exec;
mod follow_migration;
pub mod guest_operations;
pub mod guest_replies;
pub mod hijack;
pub mod logs;
mod offline_copy;
mod output;
pub mod prune;
pub mod run;
pub mod show;
pub mod signal;
pub mod stats;
pub mod update;
pub mod wait;
mod websocket;
