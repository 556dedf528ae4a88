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
//! - The waiting host can tell a live inspection from a stale marker without comparing clocks.
//! - If a marker cannot be read or written, the lock alone decides.

use berth_node_base::files::read_bounded;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INSPECTED_FILE: &str = "visited";
const WANTED_FILE: &str = "wanted";
/// Interval at which an inspecting host refreshes its marker.
pub const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The marker of an inspection in progress.
pub struct InspectionMarker {
    home: PathBuf,
    word: String,
    beats: u64,
}

impl InspectionMarker {
    /// Starts an inspection. `home` is the container VM's directory. This and all other methods
    /// here block.
    pub fn begin(home: &Path) -> InspectionMarker {
        // An inspection starts only when nothing runs, so any existing claim is from a host that
        // died while waiting.
        let _ = fs::remove_file(home.join(WANTED_FILE));
        InspectionMarker {
            home: home.to_owned(),
            word: berth_node_base::randomness::word(),
            beats: 0,
        }
    }

    /// Refreshes the marker. Returns whether another host has claimed the disk.
    pub fn beat(&mut self) -> bool {
        self.beats += 1;
        // If the write fails, a waiting host assumes that the inspection is gone and relies on its
        // own timeout.
        let _ =
            fs::write(self.home.join(INSPECTED_FILE), format!("{} {}\n", self.word, self.beats));
        self.home.join(WANTED_FILE).exists()
    }
}

impl Drop for InspectionMarker {
    fn drop(&mut self) {
        // A leftover marker is harmless, because it stops changing.
        let _ = fs::remove_file(self.home.join(INSPECTED_FILE));
    }
}

/// The claim of a host that waits for a disk.
pub struct DiskClaim {
    home: PathBuf,
    heard: Option<Vec<u8>>,
}

impl DiskClaim {
    pub fn new(home: &Path) -> DiskClaim {
        DiskClaim { home: home.to_owned(), heard: None }
    }

    /// Writes the claim. Returns whether an inspection has refreshed its marker since the previous
    /// call.
    pub fn press(&mut self) -> bool {
        // If the write fails, the inspection just ends at its normal time.
        let _ = fs::write(self.home.join(WANTED_FILE), "");
        let word = read_bounded(&self.home.join(INSPECTED_FILE)).ok();
        let news = word.is_some() && word != self.heard;
        self.heard = word;
        news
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
    fn who_is_in_hears_that_the_disk_is_wanted_and_is_heard_until_it_is_gone() {
        let home = tempfile::tempdir().unwrap();
        let mut presence = InspectionMarker::begin(home.path());
        assert!(!presence.beat());
        let mut claim = DiskClaim::new(home.path());
        assert!(claim.press());
        assert!(presence.beat());
        assert!(claim.press());
        assert!(!claim.press(), "it said nothing since");
        drop(presence);
        assert!(!claim.press());
        drop(claim);
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    }
}
