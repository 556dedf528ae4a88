//! End-to-end tests with real processes and guests, and checks of the source tree.
//!
//! All tests are in one binary, because each additional binary would link berth again and take
//! another 160 MB.

mod access;
mod accidents;
mod availability;
mod bench;
mod builds;
mod chaos;
mod command_line;
mod compose;
mod compose_data;
mod container_networks;
mod crowds;
mod databases;
mod datastores;
mod degraded_cell;
mod durability;
mod full_disk;
mod generated_clients;
mod guest_environment;
mod inspect;
mod manual;
mod many_networks;
mod metrics;
mod migration;
mod migration_with_disks;
mod networks;
mod out_of_memory;
mod placement;
mod placement_api;
mod preload;
mod process_kills;
mod programs;
mod projects;
mod pushed_files;
mod random_user;
mod refusals;
mod released_names;
mod released_state;
mod replicas;
mod restore;
mod revocation;
mod rolling_upgrade;
mod services;
mod setup;
mod shared_volumes;
mod smoke;
mod soak;
mod stories;
mod tenants;
mod tidy;
mod trust;
mod volume_jobs;
mod volumes;
mod volumes_on_nfs;
