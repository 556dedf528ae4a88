//! The two HTTP APIs of a scheduler: the Docker endpoint and `/v1`.
//!
//! ```text
//!  docker ─┬─► operations ─► scheduler, streams to nodes
//!  v1 ─────┘
//! ```
//!
//! This crate only re-exports the three crates in its folder. Its tests run both APIs together.
//!
//! Guarantees: every request is either carried out or refused with a message that names the cause.
//! Beyond loopback, both APIs require TLS and a token or a client certificate.

mod compat;

pub use berth_api_operations::listener::{Listener, ServeError, Serving};
pub use berth_api_operations::{Operations, SharedState, audit, controllers, listener, translate};
pub use berth_api_v1 as v1;

/// The Docker endpoint.
pub mod docker {
    #[doc(hidden)]
    pub use crate::compat::in_docker::*;
    pub use berth_api_docker::*;
}

#[doc(hidden)]
pub use crate::compat::in_root::*;
