//! The two HTTP APIs of a scheduler: the Docker endpoint and the placement API `/v1`.
//!
//! Guarantees: every request is either carried out or refused with a message that names the cause.
//! Both APIs change the fleet only through [`berth_scheduler::Scheduler::submit`], and read it at a
//! read index. Beyond loopback, both require TLS and a token or a client certificate.
//!
//! `docker` and `placement` are the APIs, and `access` authenticates and authorizes callers.
//! `outcome` waits for the result of a request. `streams` connects to nodes. `bringing` copies
//! images to the datastores that need them. `listener` and `clock` wrap the sockets and the wall
//! clock.

mod access;
mod bringing;
mod clock;
pub mod docker;
pub mod listener;
mod outcome;
pub mod placement;
mod streams;

pub use listener::{Listener, ServeError, Serving};
