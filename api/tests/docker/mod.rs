//! HTTP tests of the Docker API, against an in-process scheduler and fake nodes.

mod addresses;
mod build;
mod container_settings;
mod containers;
mod engine_rules;
mod images;
mod networks;
mod removal;
mod round_trip;
mod secrets;
mod service_changes;
mod services;
mod socket;
mod streams;
mod system;
mod uploads;
mod volume_resize;
mod volumes;
