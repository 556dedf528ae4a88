//! Framing, versioned encoding, limits and TLS for all links between berth's processes.
//!
//! `codec`, `envelope`, `frame` and `hello` are pure. The feature `tls` adds the modules that use
//! sockets, and the guest agent builds without it:
//!
//! - `tls` and `link`: mutual TLS with typed messages.
//! - `identity`: the identity in a certificate.
//! - `pki`: the cell's certificate authority.
//! - `unauthenticated`: limits on unauthenticated connections.
//! - `keepalive` and `presence`: detecting and reporting dead peers.
//!
//! `planted` injects bugs to test the simulator. `nfs` checks whether an external NFS server
//! responds, and `mounts` whether a directory's file system is mounted.

pub mod channel;
pub mod codec;
mod compat;
pub mod envelope;
pub mod frame;
pub mod hello;
#[cfg(unix)]
pub mod mounts;
pub mod nfs;
pub mod planted;
pub mod record;

#[cfg(feature = "tls")]
pub mod identity;
#[cfg(feature = "tls")]
pub mod keepalive;
#[cfg(feature = "tls")]
pub mod keys;
#[cfg(feature = "tls")]
pub mod link;
#[cfg(feature = "tls")]
pub mod pacer;
#[cfg(feature = "tls")]
pub mod pki;
#[cfg(feature = "tls")]
pub mod presence;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "tls")]
pub mod unauthenticated;

#[doc(hidden)]
#[cfg(feature = "tls")]
pub use crate::compat::in_root::*;
