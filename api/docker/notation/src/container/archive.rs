//! `docker cp`: renders a path's metadata for the `X-Docker-Container-Path-Stat` response header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_model::container::guest_operation::PathInfo;
use chrono::{DateTime, SecondsFormat};
use serde_json::json;

/// Maps the kernel's file type bits to the bits of Go's `FileMode`, which Docker Engine sends.
const KINDS: [(u32, u32); 6] = [
    (0o040000, 1 << 31),
    (0o120000, 1 << 27),
    (0o060000, 1 << 26),
    (0o010000, 1 << 25),
    (0o140000, 1 << 24),
    (0o020000, 1 << 26 | 1 << 21),
];
const FLAGS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Returns the value of the `X-Docker-Container-Path-Stat` header.
pub fn path_stat(path: &PathInfo) -> String {
    let (seconds, nanoseconds) = path.modified;
    let time = DateTime::from_timestamp(seconds, nanoseconds).unwrap_or_default();
    let stat = json!({
        "name": path.name,
        "size": path.size,
        "mode": mode(path.mode),
        "mtime": time.to_rfc3339_opts(SecondsFormat::AutoSi, true),
        "linkTarget": path.link_target,
    });
    STANDARD.encode(stat.to_string())
}

fn mode(mode: u32) -> u32 {
    let kind = KINDS.iter().find(|(kind, _)| mode & 0o170000 == *kind).map_or(0, |(_, bit)| *bit);
    let flags = FLAGS.iter().filter(|(flag, _)| mode & flag != 0).map(|(_, bit)| bit);
    flags.fold(kind | mode & 0o777, |all, bit| all | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_mode_is_converted_to_go_file_mode() {
        assert_eq!(mode(0o100644), 0o644);
        assert_eq!(mode(0o040755), 1 << 31 | 0o755);
        assert_eq!(mode(0o041777), 1 << 31 | 1 << 20 | 0o777);
        assert_eq!(mode(0o120777), 1 << 27 | 0o777);
    }

    #[test]
    fn path_stat_header_is_base64_json() {
        let path = PathInfo {
            name: "hosts".into(),
            size: 3,
            mode: 0o100644,
            modified: (1_700_000_000, 5),
            link_target: String::new(),
        };
        let text = STANDARD.decode(path_stat(&path)).unwrap();
        let stat: serde_json::Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(stat["mtime"], "2023-11-14T22:13:20.000000005Z");
        assert_eq!((&stat["name"], &stat["mode"]), (&json!("hosts"), &json!(0o644)));
    }
}
