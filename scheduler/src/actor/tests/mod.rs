//! Three schedulers over loopback with real logs and mutual TLS, and nodes that only pretend.

mod availability;
mod cell;
mod lifecycle;
mod moving;
mod node;
mod places;
mod pressure;
mod restore;
mod sessions;
