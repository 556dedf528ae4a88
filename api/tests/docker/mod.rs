//! The Docker endpoint over HTTP, on a scheduler and nodes in this process.

mod addresses;
mod build;
mod containers;
mod growth;
mod images;
mod networks;
mod removal;
mod round_trip;
mod streams;
mod system;
mod uploads;
mod volumes;
