//! Handlers of the container routes, with one file for each group of routes.

pub mod answers;
pub mod attach;
mod awaited_run;
pub mod change;
pub mod create;
pub mod download;
pub mod errand;
pub mod exec;
mod following;
pub mod hijack;
pub mod logs;
mod output;
pub mod packed;
pub mod prune;
pub mod run;
pub mod show;
pub mod signal;
pub mod stats;
pub mod update;
pub mod wait;
mod websocket;
