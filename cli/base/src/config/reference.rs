//! Generates docs/reference/configuration.md from the commented examples that the binary prints.

use super::Role;
use clap::ValueEnum as _;
use std::fmt::Write as _;

const INTRODUCTION: &str = "\
# Configuration reference

<!-- Generated from the code: UPDATE_EXPECT=1 cargo xtask test reference -->

Each process reads one TOML file. `berth config example --role ROLE` prints this reference as a file to start from, and
`berth config check --role ROLE FILE` validates a file.
";
const HEADER: &str = "\n| Key | Example | Description |\n|---|---|---|\n";

#[test]
fn configuration_reference_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for role in Role::value_variants() {
        write!(page, "\n## berth {role}\n{}", section(*role)).unwrap();
    }
    expect_test::expect_file!["../../../../docs/reference/configuration.md"].assert_eq(&page);
}

/// Renders a role's example file as Markdown. In the file, a comment starts with `# `, and an
/// optional key or table is commented out with a bare `#`.
fn section(role: Role) -> String {
    let (mut text, mut comment, mut in_table) = (String::new(), Vec::new(), false);
    for line in role.example().lines() {
        if line == "#" || line.starts_with("# ") {
            comment.push(line[1..].trim());
            continue;
        }
        let description = std::mem::take(&mut comment).join(" ");
        let line = line.trim_start_matches('#');
        if line.is_empty() {
            if !description.is_empty() {
                write!(text, "\n{description}\n").unwrap();
                in_table = false;
            }
            continue;
        }
        assert!(!description.is_empty(), "{role}.toml: `{line}` has no comment above it");
        if let Some((key, value)) = line.split_once(" = ") {
            if !std::mem::replace(&mut in_table, true) {
                text += HEADER;
            }
            let description = description.replace('|', "\\|");
            writeln!(text, "| `{key}` | `{value}` | {description} |").unwrap();
        } else {
            write!(text, "\n### {role}: `{line}`\n\n{description}\n").unwrap();
            in_table = false;
        }
    }
    text
}
