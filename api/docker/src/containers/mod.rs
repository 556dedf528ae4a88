//! Handlers of the container routes, with one file for each group of routes.

pub mod attach;
mod awaited_run;
pub mod change;
pub mod create;
pub mod exec;
pub mod guest_operations;
pub mod hijack;
pub mod logs;
pub mod output;
pub mod prune;
pub mod run;
pub mod show;
pub mod stats;
pub mod wait;
mod websocket;
