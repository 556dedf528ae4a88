//! The two HTTP APIs of a scheduler: the Docker endpoint and the placement API `/v1`.
//!
//! Promises: what a client asks for is done or refused by name; both APIs change the fleet through
//! [`berth_scheduler::Scheduler::submit`] alone and read it as of a read index. Neither listens
//! beyond loopback without TLS, nor answers anybody there who shows neither token nor certificate.
//!
//! `docker` and `placement` are the APIs; `access` says who may ask; `outcome` says when what was asked for is so, `streams`
//! speaks to nodes, `bringing` has them copy images to where they are needed, `listener` and `clock` are edges.

mod access;
mod bringing;
mod clock;
pub mod controllers;
pub mod docker;
pub mod listener;
mod outcome;
mod streams;
pub mod translate;
pub mod v1;

pub use listener::{Listener, ServeError, Serving};
