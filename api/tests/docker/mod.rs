//! The Docker endpoint over HTTP, on a scheduler and nodes in this process.

mod addresses;
mod build;
mod containers;
mod growth;
mod images;
mod networks;
mod streams;
mod system;
mod volumes;
