//! The operations on containers, images, volumes, networks and files that both APIs use. This
//! crate knows no HTTP.
//!
//! An API authenticates a request ([`access`]), makes a [`Context`] for it, takes a [`View`] of the
//! caller's endpoint, and calls an operation. The operation commits commands, waits for their
//! [`outcome`], and opens [`streams`] to nodes. It fails with an [`OperationError`].
//!
//! | module | job |
//! |---|---|
//! | [`containers`], [`images`], [`volumes`], [`volume_removal`], [`networks`], [`services`], [`secrets`], [`prune`], [`builder`] | the operations |
//! | [`cluster`], [`cluster_reason`] | the cluster that a request selects, and why |
//! | [`inventory`], [`restore`] | the disks behind the names of data, and their restore from backups |
//! | [`audit`] | the audit log |
//! | [`controllers`] | the leader's background loops |
//! | [`image_prefetch`] | copies images to the datastores that need them |
//! | [`relocation`] | moves containers that never started to a cluster with room |
//! | [`listener`] | the listening socket of an API, and where it requires TLS |
//!
//! Guarantees: the fleet changes only through [`berth_scheduler::Scheduler::submit`]. An operation
//! finds only the objects of its view's endpoint.

pub mod access;
pub mod audit;
pub mod builder;
pub mod clock;
pub mod cluster;
pub mod cluster_reason;
mod compat;
pub mod containers;
mod context;
pub mod controllers;
pub mod docker_socket;
mod error;
pub mod event_publisher;
mod socket_relay;

pub mod image_prefetch;
pub mod images;
pub mod inventory;
pub mod lease;
pub mod listener;
pub mod networks;
pub mod outcome;
pub mod pods;
pub mod prune;
pub mod relocation;
pub mod restore;
pub mod secrets;
pub mod services;
mod shared;
pub mod streams;
mod task_template;
mod view;
pub mod volume_removal;
pub mod volumes;

pub use containers::files;
pub use context::{Context, Operations, RetryKey};
pub use error::{Cause, ErrorKind, OperationError};
pub use shared::SharedState;
pub use view::{Target, View};

#[doc(hidden)]
pub use compat::translate;
