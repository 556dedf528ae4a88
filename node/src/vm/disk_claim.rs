//! Disk claims: marker files beside a disk that coordinate a host that inspects it with a host that
//! wants to run it. The image lock provides mutual exclusion but carries no information.
//!
//! ```text
//!  inspecting host:  `visited`, with a counter that rises while the inspection lasts
//!  starting host:    `wanted`, for as long as the disk is in use
//! ```
//!
//! Guarantees:
//! - The inspecting host notices a claim promptly.
//! - The waiting host can distinguish a live inspection from a stale marker without comparing clocks.
//! - If a marker cannot be read or written, the lock alone decides.

use berth_node_base::files::read_bounded;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INSPECTED_FILE: &str = "visited";
const WANTED_FILE: &str = "wanted";
/// Interval at which an inspecting host refreshes its marker.
pub const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The marker file that shows other hosts that this host is inspecting a stopped container's disk.
pub struct InspectionMarker {
    home: PathBuf,
    token: String,
    counter: u64,
}

impl InspectionMarker {
    /// Starts an inspection. `home` is the container VM's directory. This and all other methods
    /// here block.
    pub fn begin(home: &Path) -> InspectionMarker {
        // Remove any claim file. An inspection starts only while the container is not running, so a
        // claim must be from a host that died while waiting for the disk.
        let _ = fs::remove_file(home.join(WANTED_FILE));
        InspectionMarker {
            home: home.to_owned(),
            token: berth_node_base::randomness::word(),
            counter: 0,
        }
    }

    /// Refreshes the marker. Returns whether another host has claimed the disk.
    pub fn refresh(&mut self) -> bool {
        self.counter += 1;
        // If writing the marker fails, a host that waits for the disk assumes that no inspection is
        // in progress, and waits only until its own timeout.
        let _ =
            fs::write(self.home.join(INSPECTED_FILE), format!("{} {}\n", self.token, self.counter));
        self.home.join(WANTED_FILE).exists()
    }
}

impl Drop for InspectionMarker {
    fn drop(&mut self) {
        // Ignore errors: a leftover inspection marker is harmless, because other hosts heed it only
        // while its counter changes.
        let _ = fs::remove_file(self.home.join(INSPECTED_FILE));
    }
}

/// A claim file, with which a host that wants to start a container asks another host to end its
/// inspection of the disk.
pub struct DiskClaim {
    home: PathBuf,
    last_marker: Option<Vec<u8>>,
}

impl DiskClaim {
    pub fn new(home: &Path) -> DiskClaim {
        DiskClaim { home: home.to_owned(), last_marker: None }
    }

    /// Writes the claim. Returns whether an inspection has refreshed its marker since the previous
    /// call.
    pub fn renew(&mut self) -> bool {
        // If writing the claim fails, the other host's inspection is not cut short, and ends at its
        // normal time.
        let _ = fs::write(self.home.join(WANTED_FILE), "");
        let marker = read_bounded(&self.home.join(INSPECTED_FILE)).ok();
        let has_changed = marker.is_some() && marker != self.last_marker;
        self.last_marker = marker;
        has_changed
    }
}

impl Drop for DiskClaim {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.home.join(WANTED_FILE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspecting_host_sees_disk_claim_and_claiming_host_sees_active_inspection() {
        let home = tempfile::tempdir().unwrap();
        let mut marker = InspectionMarker::begin(home.path());
        assert!(!marker.refresh());
        let mut claim = DiskClaim::new(home.path());
        assert!(claim.renew());
        assert!(marker.refresh());
        assert!(claim.renew());
        assert!(!claim.renew(), "the inspection has not refreshed its marker since the last call");
        drop(marker);
        assert!(!claim.renew());
        drop(claim);
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    }
}
