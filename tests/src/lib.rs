//! Shared helpers of the end-to-end tests: a private cell for each test, the stock Docker client,
//! and waiting for conditions with a deadline.

mod abandoned;
pub mod cell;
pub mod ceph;
pub mod claims;
pub mod command_line;
pub mod cut;
pub mod database;
pub mod dhcp;
pub mod docker;
pub mod exposition;
pub mod hosts;
pub mod install;
pub mod leftovers;
pub mod load;
pub mod machines;
pub mod namespaces;
pub mod nfs;
pub mod outside;
pub mod prometheus;
pub mod redis;
pub mod registry;
pub mod releases;
pub mod schedulers;
pub mod shell;
pub mod storage;
mod templates;
pub mod tmpfs;
pub mod wait;

/// Whether this is a run of `cargo xtask test --long`, which uses higher counts and durations.
pub fn is_long() -> bool {
    std::env::var_os("BERTH_LONG").is_some()
}

/// `ordinary`, or `long` in a run of `cargo xtask test --long`.
pub fn by_length<T>(ordinary: T, long: T) -> T {
    if is_long() { long } else { ordinary }
}

/// Returns the path that `cargo xtask test` has put in an environment variable.
///
/// # Panics
/// If the variable is not set, so that a test that cannot run fails instead of being skipped.
pub fn from_environment(variable: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| {
        panic!("{variable} is not set; run these tests through `cargo xtask test`, which sets it")
    })
}
