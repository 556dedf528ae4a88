//! Both APIs over HTTP, on a scheduler and nodes in this process.
//!
//! One program has all of these tests: each further one would link all of berth again, 200 MB a time.

#![allow(clippy::unwrap_used, reason = "what goes wrong here fails the test")]

mod access;
mod availability;
mod cell;
mod clients;
mod conformance;
mod container_networks;
mod cut_off;
mod docker;
mod engine;
mod holding;
mod low_space;
mod placement;
mod volume_jobs;
