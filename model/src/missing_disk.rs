//! The beginnings of the errors with which a node reports a missing disk. Schedulers match on
//! them, so they must never change.

/// A start did not find the delta disk.
pub const DELTA: &str = "the container's disk is missing";

/// A job did not find its volume's disk.
pub const IN_JOB: &str = "the volume's disk is missing";

/// A start did not find this volume's disk.
pub fn of_volume(name: &str) -> String {
    format!("the disk of volume {name} is missing")
}
