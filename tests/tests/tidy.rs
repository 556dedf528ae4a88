//! Checks source tree rules that the compiler cannot: dependencies between crates, forbidden APIs
//! in pure zones, where dependency versions are declared, and allowed licences.
//!
//! The rules are described in CONTRIBUTING.md. Each failure names the file and the rule.

mod cycles;
mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ has a parent").to_path_buf()
}

fn metadata() -> Metadata {
    read_metadata(MetadataCommand::new().no_deps())
}

/// Also has all dependencies, which takes seconds.
fn full_metadata() -> Metadata {
    read_metadata(&mut MetadataCommand::new())
}

fn read_metadata(command: &mut MetadataCommand) -> Metadata {
    command
        .manifest_path(root().join("Cargo.toml"))
        .exec()
        .expect("cargo metadata of this workspace")
}

/// For each workspace package, the workspace packages that it may depend on. `*` matches any
/// suffix.
fn allowed_edges() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let table: &[(&str, &[&str])] = &[
        ("berth-model", &[]),
        ("berth-wire", &[]),
        ("berth-metrics", &[]),
        ("berth-raft", &["wire", "metrics"]),
        ("berth-scheduler-solvers", &["model"]),
        ("berth-scheduler-core", &["model", "wire", "scheduler-solvers"]),
        ("berth-scheduler", &["model", "raft", "wire", "metrics", "scheduler-*"]),
        ("berth-tar", &[]),
        ("berth-lz4", &[]),
        ("berth-node-base", &["model", "wire"]),
        ("berth-node-squashfs", &["lz4", "tar"]),
        ("berth-node-datastore", &["model", "wire", "metrics", "node-base"]),
        ("berth-node-switch", &["model", "wire", "metrics", "node-base"]),
        (
            "berth-node-hypervisor",
            &["model", "wire", "metrics", "lz4", "node-base", "node-squashfs"],
        ),
        (
            "berth-node-images",
            &["model", "wire", "metrics", "tar", "node-base", "node-datastore", "node-squashfs"],
        ),
        ("berth-node", &["model", "wire", "metrics", "lz4", "node-*"]),
        ("berth-docker-notation", &["model", "wire", "scheduler-core"]),
        ("berth-api-operations", &["model", "wire", "metrics", "scheduler*", "docker-notation"]),
        (
            "berth-api-docker",
            &["model", "wire", "metrics", "scheduler", "docker-notation", "api-operations"],
        ),
        (
            "berth-api-v1",
            &[
                "model",
                "wire",
                "metrics",
                "scheduler*",
                "docker-notation",
                "api-operations",
                "api-oidc",
            ],
        ),
        ("berth-api-oidc", &["model", "wire"]),
        ("berth-api", &["api-*"]),
        ("berth-guest", &["model", "wire", "tar"]),
        ("berth-client", &["model", "wire"]),
        ("berth-simulate", &["model", "wire", "metrics", "raft", "scheduler*", "node*"]),
        ("berth-cli-base", &["model", "wire", "raft", "scheduler", "node*", "api", "client"]),
        ("berth-local-cell", &["model", "wire", "node*", "client", "cli-base"]),
        ("berth", &["*"]),
        ("berth-cli", &["model", "wire", "client", "cli-base"]),
        ("berth-fuzz", &[]),
        ("berth-assets", &[]),
        ("xtask", &["assets"]),
    ];
    table.iter().map(|(name, uses)| (*name, uses.iter().copied().collect())).collect()
}

#[test]
fn crate_dependencies_follow_layering_table() {
    let allowed = allowed_edges();
    let mut violations = Vec::new();
    for package in metadata().workspace_packages() {
        let Some(uses) = allowed.get(package.name.as_str()) else {
            assert_eq!(package.name.as_str(), "berth-tests", "a crate without a row in the table");
            continue;
        };
        for dependency in &package.dependencies {
            let ours = dependency.name.strip_prefix("berth-");
            if let (Some(used), true) = (ours, dependency.kind != DependencyKind::Development)
                && !uses.iter().any(|name| {
                    name.strip_suffix('*').map_or(*name == used, |start| used.starts_with(start))
                })
            {
                violations.push(format!("{} must not use berth-{used}", package.name));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn pure_crates_have_no_runtime_dependencies() {
    let metadata = metadata();
    for name in ["berth-model", "berth-scheduler-core", "berth-scheduler-solvers"] {
        let packages = metadata.workspace_packages();
        let package = packages.iter().find(|package| package.name.as_str() == name).expect(name);
        for dependency in &package.dependencies {
            let is_runtime =
                ["tokio", "actix", "raft"].iter().any(|it| dependency.name.contains(it));
            let has_sockets = dependency.features.iter().any(|feature| feature == "tls");
            assert!(!is_runtime && !has_sockets, "{name} must not use {}", dependency.name);
        }
    }
}

#[test]
fn client_only_build_has_neither_scheduler_nor_node() {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo
        .args(["tree", "--package=berth-cli", "--edges=normal", "--prefix=none"])
        .current_dir(root());
    let tree = String::from_utf8(cargo.output().unwrap().stdout).unwrap();
    let own = BTreeSet::from_iter(
        tree.lines().filter_map(|it| it.strip_prefix("berth-")?.split(' ').next()),
    );
    assert_eq!(own, ["cli", "cli-base", "client", "model", "wire"].into());
}

#[test]
fn operations_depend_on_no_http_library() {
    let metadata = metadata();
    let packages = metadata.workspace_packages();
    let operations = packages.iter().find(|it| it.name.as_str() == "berth-api-operations");
    for dependency in &operations.expect("the operations crate").dependencies {
        let is_http = ["hyper", "http", "actix-web", "tungstenite"]
            .iter()
            .any(|it| dependency.name.contains(it));
        assert!(!is_http, "the operations must not use {}", dependency.name);
    }
}

/// A module's dependencies are the modules that it names as `crate::name` outside its tests.
#[test]
fn node_and_api_modules_have_no_dependency_cycle() {
    for source in ["node/src", "api/operations/src"].map(|source| root().join(source)) {
        let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
        for file in rust_files(&source) {
            let inside = file
                .strip_prefix(&source)
                .expect("the file is below the source directory")
                .with_extension("");
            let parts: Vec<_> = inside.iter().map(|part| part.to_string_lossy()).collect();
            if parts.iter().any(|part| ["tests", "compat"].contains(&&**part)) {
                continue;
            }
            let text = read(&file);
            let paths = code_lines(&text).flat_map(|(_, line)| line.split("crate::").skip(1));
            let names = paths.filter_map(|path| path.split([':', ';', ')']).next());
            let others = names.filter(|name| *name != parts[0]).map(str::to_owned);
            uses.entry(parts[0].to_string()).or_default().extend(others);
        }

        while let Some(leaf) = uses
            .keys()
            .find(|name| uses[*name].iter().all(|used| !uses.contains_key(used)))
            .cloned()
        {
            uses.remove(&leaf);
        }
        assert!(uses.is_empty(), "{} has a cycle among: {uses:?}", source.display());
    }
}

/// Folders and files whose code must be deterministic and free of I/O.
const PURE_ZONES: &[&str] = &[
    "model/src",
    "scheduler/core/src",
    "scheduler/solvers/src",
    "node/src/vm/lifecycle",
    "node/src/vm/migration/state_machine",
    "node/src/assignment_diff",
    "node/src/keeper/decide",
    "node/src/witness/judge",
    "node/hypervisor/src/qemu/command_line",
    "node/switch/src/fabric",
    "node/switch/src/kernel/plan",
    "api/docker/notation/src",
    "simulate/src/history",
];

const FORBIDDEN_IN_PURE_ZONES: &[&str] = &[
    "actix",
    "tokio",
    "std::fs",
    "std::thread",
    "std::process",
    "std::net::Tcp",
    "std::net::Udp",
    "std::os::unix::net",
    "Instant",
    "SystemTime",
    "rand::rng",
    "thread_rng",
    "OsRng",
    "tracing",
    "println!",
    "eprintln!",
    "berth_metrics",
    "prometheus",
    "HashMap",
    "HashSet",
];

#[test]
fn pure_zones_use_no_forbidden_apis() {
    let mut violations = Vec::new();
    for zone in PURE_ZONES {
        let files = zone_files(zone);
        assert!(!files.is_empty(), "pure zone {zone} has no files: fix the list");
        for file in files {
            if file.file_name().is_some_and(|name| name == "tests.rs") {
                continue;
            }
            let text = read(&file);
            for (number, line) in code_lines(&text) {
                for word in FORBIDDEN_IN_PURE_ZONES {
                    if contains_word(line, word) {
                        violations.push(format!("{}:{number}: {word}", display_path(&file)));
                    }
                }
            }
        }
    }
    assert!(violations.is_empty(), "pure zones must not use:\n{}", violations.join("\n"));
}

/// The Rust files of a pure zone, whose code must be deterministic and free of I/O: everything in
/// the folder `zone`, and the file `zone.rs`.
fn zone_files(zone: &str) -> Vec<PathBuf> {
    let folder = root().join(zone);
    let mut files = if folder.is_dir() { rust_files(&folder) } else { Vec::new() };
    files.extend(Some(root().join(format!("{zone}.rs"))).filter(|file| file.is_file()));
    files
}

/// Returns the numbered lines of code, without comments and without the `#[cfg(test)]` module at
/// the end of the file.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_module = |at: &usize| text[*at..].lines().nth(2).is_some_and(|line| line.ends_with('{'));
    let mut marks = text.match_indices("\n#[cfg(test)]").map(|(at, _)| at);
    text[..marks.find(is_module).unwrap_or(text.len())]
        .lines()
        .enumerate()
        .map(|(at, line)| (at + 1, line.split("//").next().unwrap_or_default()))
}

fn contains_word(line: &str, word: &str) -> bool {
    let boundary = |c: Option<char>| c.is_none_or(|c| !c.is_alphanumeric() && c != '_');
    line.match_indices(word).any(|(at, _)| {
        let after = line[at + word.len()..].chars().next();
        boundary(line[..at].chars().next_back())
            && (word.ends_with(['!'])
                || word.contains("Tcp")
                || word.contains("Udp")
                || boundary(after))
    })
}

#[test]
fn every_rust_file_starts_with_module_doc() {
    let violations: Vec<String> = our_rust_files()
        .into_iter()
        .filter(|file| !read(file).starts_with("//!"))
        .map(|file| display_path(&file))
        .collect();
    assert!(violations.is_empty(), "these do not open with `//!`:\n{}", violations.join("\n"));
}

#[test]
fn no_module_has_generic_name_like_utils() {
    const BANNED: &[&str] =
        &["util", "utils", "common", "helpers", "helper", "types", "manager", "misc"];
    let violations: Vec<String> = our_rust_files()
        .into_iter()
        .filter(|file| {
            let stem = file.file_stem().and_then(|s| s.to_str()).unwrap_or_default();
            let folder =
                file.parent().and_then(Path::file_name).and_then(|s| s.to_str()).unwrap_or("");
            BANNED.contains(&stem) || (stem == "mod" && BANNED.contains(&folder))
        })
        .map(|file| display_path(&file))
        .collect();
    assert!(violations.is_empty(), "say what these hold:\n{}", violations.join("\n"));
}

#[test]
fn no_test_is_ignored() {
    let mark = concat!("#[", "ignore");
    let violations: Vec<String> = our_rust_files()
        .into_iter()
        .filter(|file| read(file).contains(mark))
        .map(|file| display_path(&file))
        .collect();
    assert!(
        violations.is_empty(),
        "a test that cannot run says so and fails:\n{}",
        violations.join("\n")
    );
}

/// These crates have a single test binary, so a file that its `main.rs` does not declare would
/// never run.
#[test]
fn every_test_file_is_declared_in_main_rs() {
    let mut violations = Vec::new();
    for folder in ["api/tests", "tests/tests"].map(|folder| root().join(folder)) {
        let program = read(&folder.join("main.rs"));
        for file in rust_files(&folder) {
            let inside = file
                .strip_prefix(&folder)
                .expect("the file is below the test directory")
                .with_extension("");
            let module = inside.iter().next().expect("a file has a name").to_string_lossy();
            if module != "main" && !program.contains(&format!("mod {module};")) {
                violations.push(display_path(&file));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "name these in the main.rs above them:\n{}",
        violations.join("\n")
    );
}

#[test]
fn dependencies_are_versioned_and_justified_only_in_root_manifest() {
    let text = read(&root().join("Cargo.toml"));
    let mut violations = Vec::new();
    let mut inside = false;
    for line in text.lines() {
        if line.starts_with('[') {
            inside = line == "[workspace.dependencies]";
        } else if inside
            && line.contains('=')
            && !line.starts_with("berth-")
            && !line.trim_start().starts_with('#')
            && !line.contains(" # ")
        {
            violations.push(format!("Cargo.toml: no reason beside `{line}`"));
        }
    }
    for package in metadata().workspace_packages() {
        let manifest = package.manifest_path.as_std_path();
        let mut section = String::new();
        for line in read(manifest).lines() {
            if line.starts_with('[') {
                section = line.to_owned();
            } else if section.contains("dependencies")
                && line.contains('=')
                && !line.trim_start().starts_with('#')
                && !line.contains("workspace = true")
            {
                violations
                    .push(format!("{}: `{line}` has a version of its own", display_path(manifest)));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

const LICENCES: &[&str] = &[
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "MIT",
    "MIT-0",
    "CDLA-Permissive-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MPL-2.0",
    "MPL-2.0+",
    "OpenSSL",
    "Unicode-3.0",
    "Unicode-DFS-2016",
    "Unlicense",
    "Zlib",
    "0BSD",
    "bzip2-1.0.6",
];

#[test]
fn every_dependency_has_allowed_licence() {
    let mut violations = Vec::new();
    for package in &full_metadata().packages {
        let Some(licence) = &package.license else {
            if package.license_file.is_none() {
                violations.push(format!("{} names no licence", package.name));
            }
            continue;
        };
        if !licence_allowed(licence) {
            violations.push(format!("{}: {licence}", package.name));
        }
    }
    assert!(violations.is_empty(), "licences not on the list:\n{}", violations.join("\n"));
}

/// Whether an SPDX licence expression is acceptable: each AND operand must have at least one
/// allowed OR alternative.
fn licence_allowed(expression: &str) -> bool {
    expression
        .replace('/', " OR ")
        .replace(['(', ')'], " ")
        .split(" AND ")
        .all(|part| part.split(" OR ").any(|one| LICENCES.contains(&one.trim())))
}

#[test]
fn no_banned_crate_is_in_dependency_graph() {
    const BANNED: &[(&str, &str)] = &[
        ("openssl", "rustls carries TLS"),
        ("openssl-sys", "rustls carries TLS"),
        ("native-tls", "rustls carries TLS"),
        ("aws-lc-sys", "ring is the provider; this one compiles C for minutes"),
        ("tonic", "links are our own framing"),
        ("rocksdb", "raft-engine is the log"),
    ];
    let present: BTreeSet<String> = resolved_packages(&full_metadata()).into_iter().collect();
    let violations: Vec<String> = BANNED
        .iter()
        .filter(|(name, _)| present.contains(*name))
        .map(|(name, reason)| format!("{name}: {reason}"))
        .collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// BuildKit's API uses protobuf. None of berth's own protocols do.
#[test]
fn only_build_proxy_depends_on_prost() {
    let metadata = metadata();
    let users = metadata.workspace_packages().into_iter();
    let users = users.filter(|package| package.dependencies.iter().any(|it| it.name == "prost"));
    assert_eq!(
        users.map(|package| package.name.to_string()).collect::<Vec<_>>(),
        ["berth-api-docker"]
    );
}

fn resolved_packages(metadata: &Metadata) -> Vec<String> {
    let resolve = metadata.resolve.as_ref().expect("metadata with a resolve graph");
    let names: BTreeMap<_, _> =
        metadata.packages.iter().map(|p| (p.id.clone(), p.name.to_string())).collect();
    resolve.nodes.iter().filter_map(|node| names.get(&node.id).cloned()).collect()
}

fn our_rust_files() -> Vec<PathBuf> {
    metadata()
        .workspace_packages()
        .iter()
        .filter_map(|p| p.manifest_path.parent().map(|d| d.as_std_path().to_path_buf()))
        .flat_map(|folder| rust_files(&folder))
        // A nested crate is also found under its parent.
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let entries = fs::read_dir(folder).unwrap_or_else(|e| panic!("{}: {e}", folder.display()));
    for entry in entries {
        let path = entry.expect("a readable directory entry").path();
        if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
}

fn display_path(file: &Path) -> String {
    file.strip_prefix(root()).unwrap_or(file).display().to_string()
}
