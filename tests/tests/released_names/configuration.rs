//! Configuration keys: the current binary accepts the files of each release.
//!
//! `config/<role>.toml` is the release's example, which has every key, without its comments.
//! `config/<role>.hidden.toml` is optional, for keys that the example mentions only in a comment.

use std::fs;
use std::path::Path;

use berth_tests::releases;

use super::{berth, list};

const ROLES: [&str; 4] = ["scheduler", "node", "keeper", "switch"];

/// A TOML line that every table of a configuration file rejects: it is invalid as a field and as a
/// label, program, uplink or peer entry.
const ABSENT: &str = "absent = [{ key = [] }]";

#[test]
fn released_configuration_keys_are_still_accepted() {
    if let Some(release) = list::recording() {
        record(&release.join("config"));
    }
    for release in releases::all() {
        for role in ROLES {
            assert_kept(role, &release.join(format!("config/{role}.toml")));
            let hidden = release.join(format!("config/{role}.hidden.toml"));
            if hidden.exists() {
                assert_kept(role, &hidden);
            }
        }
    }
}

fn assert_kept(role: &str, file: &Path) {
    let path = file.display();
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{path}: {error}"));
    if let Err(refusal) = check(role, &text) {
        panic!("{path} is refused; keep its keys, as aliases if need be:\n{refusal}");
    }
    // That the file is accepted proves that its keys still exist only if every TOML table rejects
    // unknown keys, so check that too.
    let lines: Vec<&str> = text.lines().collect();
    let headers = (1..=lines.len()).filter(|number| lines[number - 1].starts_with('['));
    for at in [0].into_iter().chain(headers) {
        let changed = [&lines[..at], &[ABSENT], &lines[at..]].concat().join("\n");
        let refused = check(role, &changed).is_err_and(|refusal| refusal.contains("absent"));
        assert!(refused, "{path}: an unknown key after line {at} is not refused");
    }
}

fn check(role: &str, text: &str) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&file, text).expect("the file is writable");
    let path = file.path().to_str().expect("a text path");
    let outcome = berth(&["config", "check", "--role", role, path]);
    if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
}

fn record(directory: &Path) {
    fs::create_dir_all(directory).expect("a directory for the files");
    for role in ROLES {
        let example = berth(&["config", "example", "--role", role]).expect_success(role);
        // In the example configuration, an optional key is written `#key` and a comment `# text`.
        let lines = example.lines().filter(|line| !line.starts_with("# "));
        let lines: Vec<&str> = lines.map(|line| line.trim_start_matches('#')).collect();
        let file = directory.join(format!("{role}.toml"));
        assert!(!file.exists(), "{} is recorded already", file.display());
        fs::write(file, format!("{}\n", lines.join("\n").trim())).expect("the file is writable");
    }
}
