//! Checks the links in the Markdown files, and the code's references to those files. The crate
//! `berth` checks the commands that the files contain.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::tidy::root;

#[test]
fn markdown_links_resolve_to_files_and_headings() {
    let (mut broken, mut count) = (Vec::new(), 0);
    for page in files(&root(), &["md"]) {
        for link in links(&read(&page)) {
            count += 1;
            if !resolves(&page, &link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(count > 100, "{count} links");
    let readme = root().join("README.md");
    assert!(!resolves(&readme, "docs/absent.md") && !resolves(&readme, "docs/api.md#absent"));
}

#[test]
fn readme_links_to_every_docs_page() {
    let links = links(&read(&root().join("README.md")));
    let linked: BTreeSet<_> = links.iter().map(|link| root().join(link)).collect();
    let mut pages = files(&root().join("docs"), &["md"]);
    pages.retain(|page| !page.ancestors().any(|path| linked.contains(path)));
    assert!(pages.is_empty(), "add these to the README's table: {pages:?}");
}

#[test]
fn docs_pages_mentioned_in_code_exist() {
    let mut missing = Vec::new();
    for file in files(&root(), &["rs", "toml", "py", "sh", "service"]) {
        let text = read(&file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/-.".contains(c));
        for page in words.map(|word| word.trim_end_matches('.')) {
            let is_page = page.starts_with("docs/") && page.ends_with(".md");
            if is_page && !root().join(page).exists() && !file.ends_with(file!()) {
                missing.push(format!("{}: {page}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "no such pages:\n{}", missing.join("\n"));
}

/// The targets of a page's links within the repository.
fn links(page: &str) -> Vec<String> {
    let targets = prose(page).flat_map(|line| line.split("](").skip(1));
    let targets = targets.filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name("").join(path) };
    target.exists() && (anchor.is_empty() || anchors(&read(&target)).contains(anchor))
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &str) -> BTreeSet<String> {
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    prose(page).filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// The lines outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

fn files(folder: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a readable folder") {
        let entry = entry.expect("a readable entry");
        let (path, name) = (entry.path(), entry.file_name());
        if entry.file_type().expect("a file type").is_dir() {
            if name != "target"
                && name != "node_modules"
                && !name.to_string_lossy().starts_with('.')
            {
                found.extend(files(&path, extensions));
            }
        } else if path.extension().is_some_and(|own| extensions.iter().any(|one| own == *one)) {
            found.push(path);
        }
    }
    found
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}
