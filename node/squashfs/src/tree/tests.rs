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
    let shown = |(path, name): (&Vec<u8>, &Name)| {
        format!("{}@{}", show(path), tree.inodes[name.inode].source.layer)
    };
    tree.names.iter().filter(|(path, _)| !path.is_empty()).map(shown).collect()
}

#[test]
fn a_whiteout_hides_a_lower_file_and_a_whole_lower_directory() {
    let lower: &[_] = &[("a", FILE), ("d", DIRECTORY), ("d/x", FILE), ("d/y", FILE)];
    assert_eq!(check(&[lower, &[(".wh.a", FILE), (".wh.d", FILE)]]), [""; 0]);
    assert_eq!(check(&[lower, &[("d/.wh.x", FILE)]]), ["a@0", "d@0", "d/y@0"]);
}

#[test]
fn a_whiteout_never_hides_what_its_own_layer_brings_in_whatever_order() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/old", FILE)];
    let after: &[_] = &[("d", DIRECTORY), ("d/new", FILE), (".wh.d", FILE)];
    let before: &[_] = &[(".wh.d", FILE), ("d", DIRECTORY), ("d/new", FILE)];
    assert_eq!(check(&[lower, after]), ["d@1", "d/new@1"]);
    assert_eq!(check(&[lower, before]), ["d@1", "d/new@1"]);
}

#[test]
fn an_opaque_directory_shows_only_its_own_layer() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/old", FILE), ("d/sub", DIRECTORY)];
    let upper: &[_] = &[("d/new", FILE), ("d/.wh..wh..opq", FILE)];
    assert_eq!(check(&[lower, upper]), ["d@0", "d/new@1"]);
    let deep: &[_] = &[("d/sub/new", FILE), ("d/.wh..wh..opq", FILE)];
    assert_eq!(check(&[lower, deep]), ["d@0", "d/sub@0", "d/sub/new@1"]);
}

#[test]
fn a_hidden_name_may_come_back_in_a_later_layer() {
    let layers: &[&[_]] = &[&[("a", FILE)], &[(".wh.a", FILE)], &[("a", FILE)]];
    assert_eq!(check(layers), ["a@2"]);
}

#[test]
fn a_file_over_a_directory_takes_all_of_it_and_a_directory_over_a_file_too() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/x", FILE), ("f", FILE)];
    assert_eq!(check(&[lower, &[("d", FILE), ("f", DIRECTORY)]]), ["d@1", "f@1"]);
}

#[test]
fn names_that_only_begin_alike_are_left_alone() {
    let lower: &[_] = &[("d", DIRECTORY), ("d/x", FILE), ("d-e", FILE), ("d0", FILE)];
    assert_eq!(check(&[lower, &[(".wh.d", FILE)]]), ["d-e@0", "d0@0"]);
}

#[test]
fn a_hard_link_across_layers_keeps_its_inode_when_the_target_is_replaced() {
    let layers: &[&[_]] = &[&[("a", FILE)], &[("b", link("a"))], &[("a", FILE)]];
    assert_eq!(check(layers), ["a@2", "b@0"]);
    let tree = lay(&[&[("a", FILE)], &[("b", link("a"))]]).unwrap();
    assert_eq!(tree.inode(b"a"), tree.inode(b"b"));
    let gone = lay(&[&[("a", FILE)], &[("b", link("a")), (".wh.a", FILE)]]).unwrap();
    assert!(gone.inode(b"a").is_none() && gone.inode(b"b").is_some());
}

#[test]
fn a_parent_that_is_a_symbolic_link_is_followed_inside_the_image() {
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
fn names_that_lead_astray_are_refused() {
    let refused = |entries: &[(&str, TarKind)]| lay(&[entries]).unwrap_err();
    assert!(matches!(refused(&[("a/../../b", FILE)]), TreeError::Climbs(_)));
    assert!(matches!(refused(&[("a", link("../x"))]), TreeError::Climbs(_)));
    assert!(matches!(refused(&[("a", link("b"))]), TreeError::LinkTarget { .. }));
    assert!(matches!(refused(&[("d", DIRECTORY), ("a", link("d"))]), TreeError::LinkTarget { .. }));
    assert!(matches!(refused(&[("f", FILE), ("f/x", FILE)]), TreeError::BelowFile(_)));
    let circle: &[_] = &[("a", symlink("b")), ("b", symlink("a")), ("a/x", FILE)];
    assert!(matches!(refused(circle), TreeError::Loop(_)));
    let long = "x".repeat(256);
    assert!(matches!(refused(&[(&long, FILE)]), TreeError::TooLong(_)));
}

#[test]
fn names_are_below_the_image_s_root_wherever_they_say_they_begin() {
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
fn links_to_links_make_no_name_longer_than_a_kernel_takes() {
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
fn marks_of_older_unions_are_dropped() {
    let foreign: &[_] =
        &[(".wh..wh.aufs", FILE), (".wh..wh.plnk/1.2", FILE), ("a", FILE), (".wh.", FILE)];
    assert_eq!(check(&[foreign]), ["a@0"]);
}

#[test]
fn a_hard_link_into_the_link_directory_of_aufs_gets_its_file() {
    let target = || link(".wh..wh.plnk/1.2");
    let layer: &[_] = &[("./.wh..wh.plnk/1.2", FILE), ("a", target()), ("b", target())];
    assert_eq!(check(&[layer]), ["a@0", "b@0"]);
    let tree = lay(&[layer]).unwrap();
    assert_eq!(tree.inode(b"a"), tree.inode(b"b"));
    assert_eq!(tree.inodes[tree.inode(b"a").unwrap()].source.ordinal, 0);
    assert!(matches!(lay(&[&layer[1..]]).unwrap_err(), TreeError::LinkTarget { .. }));
}

#[test]
fn an_implied_directory_replaces_a_file_of_a_lower_layer() {
    assert_eq!(check(&[&[("f", FILE)], &[("f/d/x", FILE)]]), ["f@1", "f/d@1", "f/d/x@1"]);
}

#[test]
fn a_root_that_is_no_directory_is_skipped() {
    let tree = lay(&[&[("a", FILE), (".", FILE), ("/", symlink("a"))]]).unwrap();
    assert!(tree.is_directory(b"") && tree.inode(b"a").is_some());
}

#[test]
fn the_roots_attributes_are_those_of_the_last_layer_that_names_it() {
    let mut root = entry("./", DIRECTORY);
    root.mode = 0o700;
    let mut tree = Tree::default();
    tree.lay(root, InodeSource { layer: 0, ordinal: 0 }).unwrap();
    assert_eq!(tree.inodes()[tree.inode(b"").unwrap()].entry.mode, 0o700);
}

/// One entry of a generated layer.
#[derive(Clone, Debug)]
enum Said {
    File(String),
    Directory(String),
    Whiteout(String),
    Opaque(String),
}

/// A simple model that applies a layer's whiteouts first, and then its other entries in order.
#[derive(Default)]
struct Plain(BTreeMap<String, bool>);

impl Plain {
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

    fn lay(&mut self, layer: &[Said]) {
        for said in layer {
            match said {
                Said::Whiteout(path) => {
                    self.remove_below(path);
                    self.0.remove(path);
                }
                Said::Opaque(path) => self.remove_below(path),
                Said::File(_) | Said::Directory(_) => {}
            }
        }
        for said in layer {
            match said {
                Said::File(path) => self.make(path, false),
                Said::Directory(path) => self.make(path, true),
                Said::Whiteout(_) | Said::Opaque(_) => {}
            }
        }
    }
}

fn said_as_entry(said: &Said) -> TarEntry {
    match said {
        Said::File(path) => entry(path, FILE),
        Said::Directory(path) => entry(path, DIRECTORY),
        Said::Opaque(path) => entry(&format!("{path}/.wh..wh..opq"), FILE),
        Said::Whiteout(path) => {
            let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
            entry(format!("{parent}/.wh.{name}").trim_start_matches('/'), FILE)
        }
    }
}

#[test]
fn one_layer_laid_again_and_again_is_bounded_too() {
    let (mut tree, source) = (Tree::default(), InodeSource { layer: 0, ordinal: 0 });
    let mut whiteout = entry(".wh.a", FILE);
    whiteout.xattrs.push((Vec::new(), vec![0; 1 << 20]));
    let mut laid = (0..=BYTES_MAX >> 20).map(|_| tree.lay(whiteout.clone(), source));
    assert!(laid.any(|laid| laid == Err(TreeError::TooMany)));
}

fn layers() -> impl proptest::strategy::Strategy<Value = Vec<Vec<Said>>> {
    use proptest::prelude::*;
    let path = prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 1..4)
        .prop_map(|parts| parts.join("/"));
    let said = (0..5, path).prop_map(|(kind, path)| match kind {
        0 | 1 => Said::File(path),
        2 => Said::Directory(path),
        3 => Said::Whiteout(path),
        _ => Said::Opaque(path),
    });
    prop::collection::vec(prop::collection::vec(said, 0..6), 1..4)
}

proptest::proptest! {
    #[test]
    fn layers_come_to_the_same_whatever_the_order_of_their_marks(layers in layers()) {
        let (mut tree, mut plain) = (Tree::default(), Plain::default());
        for (layer, entries) in layers.iter().enumerate() {
            for (ordinal, said) in entries.iter().enumerate() {
                let source = InodeSource { layer, ordinal: ordinal as u64 };
                match tree.lay(said_as_entry(said), source) {
                    Ok(()) => {}
                    // No tool writes a path below a file, and the model does not detect that case.
                    Err(TreeError::BelowFile(_)) => return Ok(()),
                    Err(error) => panic!("{error}"),
                }
            }
            plain.lay(entries);
        }
        let laid: BTreeMap<String, bool> = tree
            .names
            .iter()
            .filter(|(path, _)| !path.is_empty())
            .map(|(path, name)| (show(path), tree.inodes[name.inode].entry.kind == DIRECTORY))
            .collect();
        proptest::prop_assert_eq!(laid, plain.0);
        let bytes: usize = tree.names.keys().map(Vec::len).sum();
        proptest::prop_assert_eq!(tree.bytes, bytes);
    }
}
