//! Lists of released names: their file format, and the comparison with the current names.
//!
//! A list consists of paragraphs. Each paragraph has one scope per line, followed by the indented
//! names that all of these scopes have:
//!
//! ```text
//! berth start
//! berth stop
//!     --api --output
//! ```
//!
//! `<kind>.txt` is recorded. `<kind>.hidden.txt` is optional, and has names that the binary accepts
//! but does not list.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use berth_tests::releases;

const WIDTH: usize = 120;
const INDENT: &str = "   ";

/// A scope, such as a command, and a name in that scope, such as a flag. The name has no white
/// space.
pub type Item = (String, String);
pub type Items = BTreeSet<Item>;

pub fn item(scope: &str, name: &str) -> Item {
    (scope.to_owned(), name.to_owned())
}

/// The directory in which to record a release's public names, or `None` if `BERTH_RECORD` is not
/// set.
pub fn recording() -> Option<PathBuf> {
    let directory = releases::directory(&std::env::var("BERTH_RECORD").ok()?);
    fs::create_dir_all(&directory).expect("a directory for the release");
    Some(directory)
}

/// Writes `listed` as the release's list `<kind>.txt`, if `BERTH_RECORD` is set. Never overwrites
/// an existing list.
pub fn record(kind: &str, listed: &Items) {
    if let Some(directory) = recording() {
        let file = directory.join(format!("{kind}.txt"));
        assert!(!file.exists(), "{} is recorded already", file.display());
        fs::write(file, format(listed)).expect("a list can be written");
    }
}

/// The names in the list `<kind>.txt` of all releases. Each release must have that list.
pub fn released(kind: &str) -> Items {
    let mut items = hidden(kind);
    for release in releases::all() {
        let file = release.join(format!("{kind}.txt"));
        let recorded = parse(&fs::read_to_string(&file).unwrap_or_default());
        assert!(!recorded.is_empty(), "{} is missing or empty", file.display());
        items.extend(recorded);
    }
    items
}

/// The names in the lists `<kind>.hidden.txt`, which releases accept but do not advertise.
pub fn hidden(kind: &str) -> Items {
    let files =
        releases::all().into_iter().map(|release| release.join(format!("{kind}.hidden.txt")));
    let read = |file| parse(&fs::read_to_string(file).expect("a list can be read"));
    files.filter(|file| file.exists()).flat_map(read).collect()
}

/// Returns an error that lists the released items that are missing.
pub fn check(released: &Items, is_present: impl Fn(&Item) -> bool) -> Result<(), String> {
    let missing: Items = released.iter().filter(|item| !is_present(item)).cloned().collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!("released names are gone; keep them, as aliases if need be:\n{}", format(&missing)))
}

/// Asserts that every public name in `released` still exists. As a control, also asserts that
/// `is_present` rejects each name in `absent`, which no release had.
pub fn assert_kept(released: &Items, absent: &[(&str, &str)], is_present: impl Fn(&Item) -> bool) {
    if let Err(missing) = check(released, &is_present) {
        panic!("{missing}");
    }
    for (scope, name) in absent {
        assert!(!is_present(&item(scope, name)), "`{scope}` `{name}` counts as present");
    }
}

fn parse(text: &str) -> Items {
    let mut items = Items::new();
    for paragraph in text.split("\n\n") {
        let lines = paragraph.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let (names, scopes): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with(' '));
        assert_eq!(names.is_empty(), scopes.is_empty(), "needs scopes and names:\n{paragraph}");
        for name in names.iter().flat_map(|line| line.split_whitespace()) {
            items.extend(scopes.iter().map(|scope| item(scope, name)));
        }
    }
    items
}

/// Formats public names in the list file format. Names that occur in the same scopes, such as
/// commands, share a paragraph.
fn format(items: &Items) -> String {
    let mut scopes_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (scope, name) in items {
        assert!(!name.is_empty() && !name.contains(char::is_whitespace), "{scope}: {name:?}");
        scopes_of.entry(name).or_default().push(scope);
    }
    let mut paragraphs: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
    for (name, scopes) in scopes_of {
        paragraphs.entry(scopes).or_default().push(name);
    }
    let texts = paragraphs.iter().map(|(scopes, names)| scopes.join("\n") + "\n" + &wrap(names));
    texts.collect::<Vec<_>>().join("\n")
}

fn wrap(names: &[&str]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for name in names {
        match lines.last_mut() {
            Some(line) if line.len() + name.len() < WIDTH => *line += &format!(" {name}"),
            Some(_) | None => lines.push(format!("{INDENT} {name}")),
        }
    }
    lines.join("\n") + "\n"
}

#[test]
fn list_format_round_trips() {
    let mut items: Items = (0..99).map(|number| item("a b", &format!("name-{number}"))).collect();
    items.extend([item("a b", "shared"), item("c", "shared"), item("c", "own")]);
    assert_eq!(parse(&format(&items)), items);
}

#[test]
#[should_panic(expected = "as aliases if need be:\nberth stop\n    --force\n")]
fn name_missing_from_one_scope_fails_check() {
    let released = parse("berth delete\nberth stop\n    --api --force\n");
    let current = parse("berth delete\n    --api --force\n\nberth stop\n    --api --new\n");
    assert_kept(&released, &[], |item| current.contains(item));
}
