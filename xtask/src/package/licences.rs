//! Collects the licences of everything that the package ships: the guest kernel, the static C
//! library of the guest agent, Rust crates, and the console's bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use berth_assets::kernel::Kernel;
use serde_json::Value;

use super::{copy, write};
use crate::cargo::{HOST_TARGET, Workspace};
use crate::process::{capture, command};

const SHIPPED: [&str; 2] = ["berth", "berth-guest"];
const LICENCE_FILES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

/// Writes `copyright` and `licenses/` into `docs`. Returns the value of the Debian control field
/// `Built-Using`.
pub fn stage(workspace: &Workspace, kernel: &Kernel, docs: &Path) -> Result<String> {
    let folder = docs.join("licenses");
    for name in ["Apache-2.0", "BSD", "GPL-2", "GPL-3", "LGPL-2.1", "MPL-2.0"] {
        copy(&Path::new("/usr/share/common-licenses").join(name), &folder.join(name))?;
    }
    // Find the kernel package's directory in the cache, which is named `NAME_VERSION_ARCHITECTURE`.
    let unpacked = kernel.image.ancestors().nth(2).context("the kernel is in no package")?;
    let name = unpacked.file_name().unwrap_or_default().to_string_lossy();
    let linux = name.split('_').nth(1).with_context(|| format!("{name} has no version"))?;
    let notice = licence_files(&unpacked.join("usr/share/doc")).into_iter().next();
    let sysroot = capture(command("rustc").args(["--print", "sysroot"]))?;
    for (from, to) in [
        (notice.context("the kernel package has no copyright file")?, "linux.copyright"),
        ("/usr/share/doc/libc6/copyright".into(), "glibc.copyright"),
        ("/usr/share/doc/libgcc-s1/copyright".into(), "gcc.copyright"),
        (Path::new(sysroot.trim()).join("share/doc/rust/COPYRIGHT-library.html"), "rust.html"),
    ] {
        let text = fs::read(&from).with_context(|| format!("cannot read {}", from.display()))?;
        fs::write(folder.join(to), text)?;
    }
    write(&folder.join("preact.txt"), &console_notice(&workspace.root, "app.js")?)?;
    write(&folder.join("xterm.txt"), &console_notice(&workspace.root, "terminal.js")?)?;
    write(&folder.join("crates.txt"), &crate_notices(&metadata(workspace)?)?)?;
    let glibc = capture(command("dpkg-query").args(["-W", "-f=${source:Version}", "libc6-dev"]))?;
    let summary = include_str!("copyright").replace("@LINUX@", linux).replace("@GLIBC@", &glibc);
    write(&docs.join("copyright"), &summary)?;
    Ok(format!("linux (= {linux}), glibc (= {glibc})"))
}

/// Extracts the licences of the web console's dependencies from the comment at the start of a
/// JavaScript bundle.
fn console_notice(source: &Path, file: &str) -> Result<String> {
    let bundle = fs::read_to_string(source.join("console/dist").join(file))?;
    let notice = bundle.split_once("/*!").and_then(|(_, rest)| rest.split_once("*/"));
    Ok(format!("{}\n", notice.context("the console's bundle has no licence")?.0.trim()))
}

fn metadata(workspace: &Workspace) -> Result<Value> {
    let mut cargo = workspace.cargo(["metadata", "--locked", "--format-version=1"]);
    let text = capture(cargo.args(["--filter-platform", HOST_TARGET]).stdout(Stdio::piped()))?;
    serde_json::from_str(&text).context("cargo metadata printed invalid JSON")
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The third-party crates that the shipped programs link, excluding build and dev dependencies.
fn shipped_crates(metadata: &Value) -> Vec<&Value> {
    let nodes: BTreeMap<_, _> =
        list(&metadata["resolve"]["nodes"]).map(|node| (node["id"].as_str(), node)).collect();
    let roots =
        list(&metadata["packages"]).filter(|it| SHIPPED.iter().any(|name| it["name"] == *name));
    let (mut waiting, mut found) =
        (Vec::from_iter(roots.map(|it| it["id"].as_str())), BTreeSet::new());
    while let Some(id) = waiting.pop() {
        if let Some(node) = nodes.get(&id).filter(|_| found.insert(id)) {
            let is_linked = |it: &&Value| list(&it["dep_kinds"]).any(|kind| kind["kind"].is_null());
            waiting.extend(list(&node["deps"]).filter(is_linked).map(|it| it["pkg"].as_str()));
        }
    }
    let is_third_party =
        |it: &&Value| found.contains(&it["id"].as_str()) && !it["source"].is_null();
    list(&metadata["packages"]).filter(is_third_party).collect()
}

/// Lists each crate with its licence files. A text that several crates share is printed once.
fn crate_notices(metadata: &Value) -> Result<String> {
    let (mut out, mut printed) = (String::new(), BTreeMap::new());
    for package in shipped_crates(metadata) {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let (name, version) = (field("name"), field("version"));
        let authors: Vec<&str> = list(&package["authors"]).filter_map(Value::as_str).collect();
        writeln!(out, "==== {name} {version}\nLicence: {}", field("license"))?;
        writeln!(out, "Authors: {}\nSource: the crate {name} {version}\n", authors.join(", "))?;
        let directory = Path::new(field("manifest_path")).parent().context("no manifest")?;
        for file in licence_files(directory) {
            let text = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
            let title = format!("{name} {version}, {}", file.strip_prefix(directory)?.display());
            match printed.get(&text) {
                Some(first) => writeln!(out, "-- {title}: as {first}\n")?,
                None => writeln!(out, "-- {title}\n{text}")?,
            }
            printed.entry(text).or_insert(title);
        }
    }
    Ok(out)
}

/// Finds licence files recursively, so that the licences of vendored code are included.
fn licence_files(directory: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(licence_files(&entry.path()));
        } else if LICENCE_FILES.iter().any(|it| name.starts_with(it)) && !name.ends_with(".RS") {
            found.insert(entry.path());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn licence_notices_cover_linked_crates_and_web_console() {
        let workspace = Workspace::find().unwrap();
        let notices = crate_notices(&metadata(&workspace).unwrap()).unwrap();
        for (name, is_shipped) in
            [("ring", true), ("smoltcp", true), ("proptest", false), ("berth", false)]
        {
            assert_eq!(notices.contains(&format!("==== {name} ")), is_shipped, "{name}");
        }
        assert!(
            notices.contains("Permission is hereby granted") && !notices.contains("Licence: \n")
        );
        for (file, package) in [("app.js", "preact"), ("terminal.js", "@xterm/xterm")] {
            let notice = console_notice(&workspace.root, file).unwrap();
            assert!(notice.contains(package) && notice.contains("Permission is hereby granted"));
        }
    }
}
