//! Tests of both APIs over HTTP, with a scheduler and nodes in this process.
//!
//! All tests are in one binary, because each additional binary would link berth again and take 200
//! MB.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod access;
mod availability;
mod cell;
mod clients;
mod clusters;
mod conformance;
mod container_networks;
mod container_vms;
mod docker;
mod engine;
mod low_space;
mod monitoring;
mod placement;
mod quorum_loss;
mod reservations;
mod services_v1;
mod settings;
mod tenants;
mod volume_jobs;
