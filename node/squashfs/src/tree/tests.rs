//! Tests of layer merging, with explicit examples and against a simpler model.

use super::*;
use berth_tar::entry;

const DIRECTORY: TarKind = TarKind::Directory;
const FILE: TarKind = TarKind::File;

fn symlink(target: &str) -> TarKind {
    TarKind::Symlink(target.as_bytes().to_vec())
}

fn link(target: &str) -> TarKind {
    TarKind::Link(target.as_bytes().to_vec())
}

fn lay(layers: &[&[(&str, TarKind)]]) -> Result<Tree, TreeError> {
    let mut tree = Tree::default();
    for (layer, entries) in layers.iter().enumerate() {
        for (ordinal, (path, kind)) in entries.iter().enumerate() {
            let source = InodeSource { layer, ordinal: ordinal as u64 };
            tree.lay(entry(path, kind.clone()), source)?;
        }
    }
    Ok(tree)
}

/// Merges the layers and returns each path with the layer of its inode, such as `a@0`.
fn check(layers: &[&[(&str, TarKind)]]) -> Vec<String> {
    let tree = lay(layers).unwrap();
    let describe = |(path, name): (&Vec<u8>, &Name)| {
        format!("{}@{}", show(path), tree.inodes[name.inode].source.layer)
    };
    tree.names.iter().filter(|(path, _)| !path.is_empty()).map(describe).collect()
}

#[test]
fn whiteout_hides_lower_file_or_whole_directory() {
    let lower: &[_] = &[("a", FILE), ("d", DIRECTORY), ("d/x", FILE), ("d/y", FILE)];
    assert_eq!(check(&[lower, &[(".wh.a", FILE), (".wh.d", FILE)]]), [""; 0]);
    assert_eq!(check(&[lower, &[("d/.wh.x", FILE)]]), ["a@0", "d@0", "d/y@0"]);
}

#[test]
fn whiteout_never_hides_entries_of_its_own_layer() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/old", FILE)];
    let after: &[_] = &[("d", DIRECTORY), ("d/new", FILE), (".wh.d", FILE)];
    let before: &[_] = &[(".wh.d", FILE), ("d", DIRECTORY), ("d/new", FILE)];
    assert_eq!(check(&[lower, after]), ["d@1", "d/new@1"]);
    assert_eq!(check(&[lower, before]), ["d@1", "d/new@1"]);
}

#[test]
fn opaque_directory_hides_lower_layers() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/old", FILE), ("d/sub", DIRECTORY)];
    let upper: &[_] = &[("d/new", FILE), ("d/.wh..wh..opq", FILE)];
    assert_eq!(check(&[lower, upper]), ["d@0", "d/new@1"]);
    let deep: &[_] = &[("d/sub/new", FILE), ("d/.wh..wh..opq", FILE)];
    assert_eq!(check(&[lower, deep]), ["d@0", "d/sub@0", "d/sub/new@1"]);
}

#[test]
fn later_layer_can_recreate_hidden_path() {
    let layers: &[&[_]] = &[&[("a", FILE)], &[(".wh.a", FILE)], &[("a", FILE)]];
    assert_eq!(check(layers), ["a@2"]);
}

#[test]
fn file_and_directory_replace_each_other_completely() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/x", FILE), ("f", FILE)];
    assert_eq!(check(&[lower, &[("d", FILE), ("f", DIRECTORY)]]), ["d@1", "f@1"]);
}

#[test]
fn whiteout_keeps_siblings_whose_names_start_with_deleted_name() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/x", FILE), ("d-e", FILE), ("d0", FILE)];
    assert_eq!(check(&[lower, &[(".wh.d", FILE)]]), ["d-e@0", "d0@0"]);
}

#[test]
fn hard_link_keeps_its_inode_when_target_is_replaced() {
    let layers: &[&[_]] = &[&[("a", FILE)], &[("b", link("a"))], &[("a", FILE)]];
    assert_eq!(check(layers), ["a@2", "b@0"]);
    let tree = lay(&[&[("a", FILE)], &[("b", link("a"))]]).unwrap();
    assert_eq!(tree.inode(b"a"), tree.inode(b"b"));
    let gone = lay(&[&[("a", FILE)], &[("b", link("a")), (".wh.a", FILE)]]).unwrap();
    assert!(gone.inode(b"a").is_none() && gone.inode(b"b").is_some());
}

#[test]
fn symlinked_parent_is_resolved_inside_image() {
    let merged: &[_] = &[("usr/lib", DIRECTORY), ("lib", symlink("usr/lib"))];
    let names = check(&[merged, &[("lib/x.so", FILE)]]);
    assert_eq!(names, ["lib@0", "usr@0", "usr/lib@0", "usr/lib/x.so@1"]);
    let out: &[_] = &[("out", symlink("../../../etc")), ("out/passwd", FILE)];
    assert_eq!(check(&[out]), ["etc@0", "etc/passwd@0", "out@0"]);
    let absolute: &[_] = &[("out", symlink("/etc")), ("out/passwd", FILE)];
    assert_eq!(check(&[absolute]), ["etc@0", "etc/passwd@0", "out@0"]);
    let hidden = check(&[merged, &[("lib/x.so", FILE)], &[("lib/.wh.x.so", FILE)]]);
    assert_eq!(hidden, ["lib@0", "usr@0", "usr/lib@0"]);
}

#[test]
fn escaping_dangling_looping_and_overlong_paths_are_refused() {
    let refused = |entries: &[(&str, TarKind)]| lay(&[entries]).unwrap_err();
    assert!(matches!(refused(&[("a/../../b", FILE)]), TreeError::Climbs(_)));
    assert!(matches!(refused(&[("a", link("../x"))]), TreeError::Climbs(_)));
    assert!(matches!(refused(&[("a", link("b"))]), TreeError::LinkTarget { .. }));
    assert!(matches!(refused(&[("d", DIRECTORY), ("a", link("d"))]), TreeError::LinkTarget { .. }));
    assert!(matches!(refused(&[("f", FILE), ("f/x", FILE)]), TreeError::BelowFile(_)));
    let symlink_loop: &[_] = &[("a", symlink("b")), ("b", symlink("a")), ("a/x", FILE)];
    assert!(matches!(refused(symlink_loop), TreeError::Loop(_)));
    let long = "x".repeat(256);
    assert!(matches!(refused(&[(&long, FILE)]), TreeError::TooLong(_)));
}

#[test]
fn absolute_paths_are_relative_to_image_root() {
    // kaniko writes absolute paths like these.
    let rooted: &[_] = &[
        ("/", DIRECTORY),
        ("/bin/", DIRECTORY),
        ("/bin/sh", FILE),
        ("/bin/ash", link("/bin/sh")),
        ("/../etc/passwd", FILE),
        ("bin/../tmp/x", FILE),
    ];
    let names = ["bin@0", "bin/ash@0", "bin/sh@0", "etc@0", "etc/passwd@0", "tmp@0", "tmp/x@0"];
    assert_eq!(check(&[rooted]), names);
    assert_eq!(check(&[&[("a", FILE)], &[("/.wh.a", FILE)]]), [""; 0]);
}

#[test]
fn symlink_chain_cannot_exceed_path_max() {
    let below = "a/".repeat(2000);
    let names: Vec<String> = (0..40).map(|n| format!("link{n}")).collect();
    let targets =
        (0..40).map(|n| if n == 0 { "a".to_owned() } else { format!("link{}/{below}", n - 1) });
    let links = names.iter().map(String::as_str).zip(targets.map(|target| symlink(&target)));
    let entries: Vec<_> = links.chain([("link39/x", FILE)]).collect();
    assert!(matches!(lay(&[&entries]).unwrap_err(), TreeError::TooLong(_)));
    // A path within the length limit is created, however deep it is.
    assert_eq!(lay(&[&[(&format!("{below}x"), FILE)]]).unwrap().names().count(), 2002);
}

#[test]
fn aufs_metadata_entries_are_dropped() {
    let foreign: &[_] =
        &[(".wh..wh.aufs", FILE), (".wh..wh.plnk/1.2", FILE), ("a", FILE), (".wh.", FILE)];
    assert_eq!(check(&[foreign]), ["a@0"]);
}

#[test]
fn hard_link_into_aufs_link_directory_is_resolved() {
    let target = || link(".wh..wh.plnk/1.2");
    let layer: &[_] = &[("./.wh..wh.plnk/1.2", FILE), ("a", target()), ("b", target())];
    assert_eq!(check(&[layer]), ["a@0", "b@0"]);
    let tree = lay(&[layer]).unwrap();
    assert_eq!(tree.inode(b"a"), tree.inode(b"b"));
    assert_eq!(tree.inodes[tree.inode(b"a").unwrap()].source.ordinal, 0);
    assert!(matches!(lay(&[&layer[1..]]).unwrap_err(), TreeError::LinkTarget { .. }));
}

#[test]
fn implied_directory_replaces_file_of_lower_layer() {
    assert_eq!(check(&[&[("f", FILE)], &[("f/d/x", FILE)]]), ["f@1", "f/d@1", "f/d/x@1"]);
}

#[test]
fn non_directory_root_entry_is_skipped() {
    let tree = lay(&[&[("a", FILE), (".", FILE), ("/", symlink("a"))]]).unwrap();
    assert!(tree.is_directory(b"") && tree.inode(b"a").is_some());
}

#[test]
fn tar_entry_for_root_directory_sets_root_mode() {
    let mut root = entry("./", DIRECTORY);
    root.mode = 0o700;
    let mut tree = Tree::default();
    tree.lay(root, InodeSource { layer: 0, ordinal: 0 }).unwrap();
    assert_eq!(tree.inodes()[tree.inode(b"").unwrap()].entry.mode, 0o700);
}

/// One entry of a generated layer.
#[derive(Clone, Debug)]
enum LayerEntry {
    File(String),
    Directory(String),
    Whiteout(String),
    Opaque(String),
}

/// A simple reference model of layer merging. It applies a layer's whiteouts first, and then its
/// other entries in order.
#[derive(Default)]
struct Model(BTreeMap<String, bool>);

impl Model {
    fn remove_below(&mut self, path: &str) {
        let prefix = format!("{path}/");
        self.0.retain(|name, _| !name.starts_with(&prefix));
    }

    fn make(&mut self, path: &str, directory: bool) {
        for (position, _) in path.match_indices('/') {
            self.0.insert(path[..position].to_owned(), true);
        }
        if !directory {
            self.remove_below(path);
        }
        self.0.insert(path.to_owned(), directory);
    }

    fn lay(&mut self, layer: &[LayerEntry]) {
        for layer_entry in layer {
            match layer_entry {
                LayerEntry::Whiteout(path) => {
                    self.remove_below(path);
                    self.0.remove(path);
                }
                LayerEntry::Opaque(path) => self.remove_below(path),
                LayerEntry::File(_) | LayerEntry::Directory(_) => {}
            }
        }
        for layer_entry in layer {
            match layer_entry {
                LayerEntry::File(path) => self.make(path, false),
                LayerEntry::Directory(path) => self.make(path, true),
                LayerEntry::Whiteout(_) | LayerEntry::Opaque(_) => {}
            }
        }
    }
}

fn to_tar_entry(layer_entry: &LayerEntry) -> TarEntry {
    match layer_entry {
        LayerEntry::File(path) => entry(path, FILE),
        LayerEntry::Directory(path) => entry(path, DIRECTORY),
        LayerEntry::Opaque(path) => entry(&format!("{path}/.wh..wh..opq"), FILE),
        LayerEntry::Whiteout(path) => {
            let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
            entry(format!("{parent}/.wh.{name}").trim_start_matches('/'), FILE)
        }
    }
}

#[test]
fn repeated_layer_counts_against_size_limit() {
    let (mut tree, source) = (Tree::default(), InodeSource { layer: 0, ordinal: 0 });
    let mut whiteout = entry(".wh.a", FILE);
    whiteout.xattrs.push((Vec::new(), vec![0; 1 << 20]));
    let mut laid = (0..=BYTES_MAX >> 20).map(|_| tree.lay(whiteout.clone(), source));
    assert!(laid.any(|laid| laid == Err(TreeError::TooMany)));
}

fn layers() -> impl proptest::strategy::Strategy<Value = Vec<Vec<LayerEntry>>> {
    use proptest::prelude::*;
    let path = prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 1..4)
        .prop_map(|parts| parts.join("/"));
    let layer_entry = (0..5, path).prop_map(|(kind, path)| match kind {
        0 | 1 => LayerEntry::File(path),
        2 => LayerEntry::Directory(path),
        3 => LayerEntry::Whiteout(path),
        _ => LayerEntry::Opaque(path),
    });
    prop::collection::vec(prop::collection::vec(layer_entry, 0..6), 1..4)
}

proptest::proptest! {
    #[test]
    fn tree_matches_model_regardless_of_whiteout_order(layers in layers()) {
        let (mut tree, mut model) = (Tree::default(), Model::default());
        for (layer, entries) in layers.iter().enumerate() {
            for (ordinal, layer_entry) in entries.iter().enumerate() {
                let source = InodeSource { layer, ordinal: ordinal as u64 };
                match tree.lay(to_tar_entry(layer_entry), source) {
                    Ok(()) => {}
                    // Skip generated layers that put a path below a file: no real tool writes them,
                    // and the reference model does not detect them.
                    Err(TreeError::BelowFile(_)) => return Ok(()),
                    Err(error) => panic!("{error}"),
                }
            }
            model.lay(entries);
        }
        let actual: BTreeMap<String, bool> = tree
            .names
            .iter()
            .filter(|(path, _)| !path.is_empty())
            .map(|(path, name)| (show(path), tree.inodes[name.inode].entry.kind == DIRECTORY))
            .collect();
        proptest::prop_assert_eq!(actual, model.0);
        let bytes: usize = tree.names.keys().map(Vec::len).sum();
        proptest::prop_assert_eq!(tree.bytes, bytes);
    }
}
