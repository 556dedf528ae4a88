//! Tests of pushes, removals and copies, in a temporary directory.

use super::*;
use berth_model::files::{BindSource, FileKind, FileState, FileVersion, PushPlan, PushReport};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::PathBuf;

/// The modification time of the uploaded files.
const TIME: (i64, u32) = (1_000, 5);

struct Volume {
    directory: tempfile::TempDir,
    store: Store,
}

fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(rustix::process::getuid().as_raw().into());
        header.set_gid(rustix::process::getgid().as_raw().into());
        archive.append_data(&mut header, &path[1..], text.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

impl Volume {
    fn new() -> Volume {
        let directory = tempfile::tempdir().unwrap();
        Volume { store: Store::at(directory.path()), directory }
    }

    fn file(&self, path: &str) -> PathBuf {
        self.directory.path().join(format!("files{path}"))
    }

    fn text(&self, path: &str) -> String {
        fs::read_to_string(self.file(path)).unwrap()
    }

    /// Builds the request for a push of `/app`.
    fn upload(&self, files: &[(&str, &str)], mut plan: PushPlan) -> Vec<u8> {
        let own = self.directory.path().metadata().unwrap();
        plan.roots.insert("/app".into());
        for (path, text) in files {
            let (digest, uid, gid) = (hex::encode(Sha256::digest(text)), own.uid(), own.gid());
            let (kind, origin) = (FileKind::File, "here".to_owned());
            let version = FileVersion {
                kind,
                digest,
                mode: 0o640,
                uid,
                gid,
                modified: Some(TIME),
                origin,
                also_pulled: Vec::new(),
            };
            plan.files.insert((*path).to_owned(), version);
        }
        [serde_json::to_vec(&plan).unwrap(), b"\n".into(), archive(files)].concat()
    }

    fn push(&self, files: &[(&str, &str)], plan: PushPlan) -> PushReport {
        push::push(&self.store, &self.upload(files, plan)[..]).unwrap()
    }

    fn time(&self, path: &str) -> (i64, u32) {
        store::modified(&self.file(path).symlink_metadata().unwrap())
    }

    fn states(&self) -> Vec<(String, FileState)> {
        let mut all = Vec::new();
        let note = |file: berth_model::files::StoredFile| {
            all.extend((file.kind == FileKind::File).then_some((file.path, file.state)));
            Ok(())
        };
        self.store.list(&["/app".into()], false, note).unwrap();
        all
    }
}

#[test]
fn second_push_rewrites_in_place_and_applies_removals() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "a long first text"), ("/app/b", "b")], PushPlan::default());
    let before = volume.file("/app/a").metadata().unwrap();
    assert_eq!(before.mode() & 0o777, 0o640);
    let plan = PushPlan { removed: ["/app/b".into()].into(), ..PushPlan::default() };
    let report = volume.push(&[("/app/a", "second")], plan);
    assert_eq!((report.written, report.removed), (1, 1));
    assert_eq!(volume.text("/app/a"), "second");
    assert_eq!(volume.file("/app/a").metadata().unwrap().ino(), before.ino());
    assert_eq!(volume.states(), [("/app/a".into(), FileState::Pushed)]);
}

#[test]
fn container_writes_are_overwritten_or_removed_only_with_force() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "a"), ("/app/b", "b")], PushPlan::default());
    for path in ["/app/a", "/app/b", "/app/new"] {
        fs::write(volume.file(path), "container").unwrap();
    }
    assert!(volume.states().iter().all(|(_, state)| *state == FileState::Written));
    let changes = [("/app/a", "client"), ("/app/new", "client")];
    let plan = PushPlan { removed: ["/app/b".into()].into(), ..PushPlan::default() };
    assert_eq!(volume.push(&changes, plan).kept, ["/app/b", "/app/a", "/app/new"]);
    let error = volume.store.remove(&["/app".into()], false).unwrap_err().text();
    assert!(error.contains("a container wrote /app/a"), "{error}");
    assert_eq!(["/app/a", "/app/b", "/app/new"].map(|path| volume.text(path)), ["container"; 3]);
    assert!(volume.push(&changes, PushPlan { force: true, ..PushPlan::default() }).kept.is_empty());
    assert_eq!(volume.text("/app/new"), "client");
    volume.store.remove(&["/app".into()], true).unwrap();
    assert_eq!(volume.store.resolve("/app", false).unwrap(), BindSource::NotPushed);
}

#[test]
fn interrupted_upload_changes_nothing() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "old")], PushPlan::default());
    let upload = volume.upload(&[("/app/a", "new"), ("/app/b", "new")], PushPlan::default());
    for lost in [1024 + 511, 2048] {
        assert!(push::push(&volume.store, &upload[..upload.len() - lost]).is_err());
        assert_eq!(volume.text("/app/a"), "old");
    }
}

#[test]
fn partially_applied_push_is_not_mistaken_for_container_writes() {
    let names = ["/app/a", "/app/b", "/app/c"];
    let all = |text| names.map(|name| (name, text));
    let plan = || PushPlan {
        removed: ["/app/gone".into()].into(),
        mounted: Some(["/app/b".into()].into()),
        ..PushPlan::default()
    };
    for done in 0..=names.len() {
        let volume = Volume::new();
        volume
            .push(&[("/app/a", "old"), ("/app/b", "old"), ("/app/gone", "")], PushPlan::default());
        let upload = volume.upload(&all("new"), plan());
        let mut push = push::Push::receive(&volume.store, &upload[..]).unwrap();
        push.plan.files.retain(|path, _| names[..done].contains(&path.as_str()));
        push.apply().unwrap();
        drop(push);
        assert!(volume.states().iter().all(|(_, state)| *state == FileState::Pushed), "{done}");
        assert_eq!(volume.push(&all("newer"), plan()).kept, [""; 0], "{done}");
        assert_eq!(names.map(|name| volume.text(name)), ["newer"; 3]);
    }
}

#[test]
fn recovery_finishes_interrupted_rewrite() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "the old text")], PushPlan::default());
    let top = volume.directory.path();
    fs::write(top.join(overwrite::DATA), "new").unwrap();
    symlink("/app/a", top.join(overwrite::TARGET)).unwrap();
    fs::write(volume.file("/app/a"), "nee old text").unwrap();
    recover(top);
    assert_eq!(volume.text("/app/a"), "new");
    assert!(!overwrite::is_unfinished(&volume.store));
}

#[test]
fn open_reader_of_unmounted_file_keeps_old_version() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "old")], PushPlan::default());
    let reader = fs::File::open(volume.file("/app/a")).unwrap();
    volume.push(&[("/app/a", "new")], PushPlan { mounted: Some([].into()), ..PushPlan::default() });
    assert_eq!([std::io::read_to_string(reader).unwrap(), volume.text("/app/a")], ["old", "new"]);
}

#[test]
fn stalled_upload_does_not_block_another_push() {
    struct Stalled<F>(Option<F>);
    impl<F: FnOnce()> Read for Stalled<F> {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            self.0.take().into_iter().for_each(|meanwhile| meanwhile());
            Ok(0)
        }
    }
    let volume = Volume::new();
    let upload = volume.upload(&[("/app/slow", "slow")], PushPlan::default());
    let (first, rest) = upload.split_at(upload.len() - 1024);
    let other = || drop(volume.push(&[("/app/fast", "fast")], PushPlan::default()));
    push::push(&volume.store, first.chain(Stalled(Some(other))).chain(rest)).unwrap();
    assert_eq!([volume.text("/app/slow"), volume.text("/app/fast")], ["slow", "fast"]);
}

#[test]
fn push_overwrites_container_write_only_if_same_client_directory_pulled_it() {
    for (origins, expected) in
        [("here", "edited"), ("elsewhere", "container"), ("here elsewhere third", "edited")]
    {
        let volume = Volume::new();
        volume.push(&[("/app/a", "a")], PushPlan::default());
        fs::write(volume.file("/app/a"), "container").unwrap();
        let pushed = volume.store.index().unwrap().remove("/app/a").unwrap().version;
        for origin in origins.split(' ') {
            let (digest, origin) = (hex::encode(Sha256::digest("container")), origin.to_owned());
            let pulled =
                [("/app/a".into(), FileVersion { digest, origin, ..pushed.clone() })].into();
            volume.push(&[], PushPlan { pulled, ..PushPlan::default() });
        }
        volume.push(&[("/app/a", "edited")], PushPlan::default());
        assert_eq!(volume.text("/app/a"), expected, "{origins}");
    }
}

#[test]
fn push_adds_but_never_changes_files_under_protected_symlink() {
    let volume = Volume::new();
    volume.push(&[("/app/v1/a", "old"), ("/app/v1/b", "old")], PushPlan::default());
    symlink("v1", volume.file("/app/current")).unwrap();
    let (protected, removed) = (["/app/current".into()].into(), ["/app/v1/b".into()].into());
    let plan = PushPlan { protected, removed, ..PushPlan::default() };
    let report = volume.push(&[("/app/v1/a", "new"), ("/app/v1/c", "new")], plan);
    assert_eq!(report.withheld, ["/app/v1/a", "/app/v1/b"]);
    let texts = ["a", "b", "c"].map(|name| volume.text(&format!("/app/v1/{name}")));
    assert_eq!(texts, ["old", "old", "new"]);
}

#[test]
fn symlinks_cannot_escape_pushed_paths() {
    let (volume, outside) = (Volume::new(), tempfile::tempdir().unwrap());
    volume.push(&[("/app/a", "a")], PushPlan::default());
    symlink(outside.path(), volume.file("/app/out")).unwrap();
    symlink("../app/a", volume.file("/app/in")).unwrap();
    let plan = PushPlan { force: true, ..PushPlan::default() };
    assert_eq!(volume.push(&[("/app/out/x", "x")], plan).kept, ["/app/out/x"]);
    assert_eq!(outside.path().read_dir().unwrap().count(), 0);
    let resolve = |path| volume.store.resolve(path, false).unwrap();
    assert_eq!(resolve("/app/out"), BindSource::NotPushed);
    assert_eq!(resolve("/app/none"), BindSource::Missing);
    assert_eq!(resolve("/app/in"), BindSource::Found { path: "/app/a".into(), is_small: true });
}

#[test]
fn copy_update_mirrors_source_and_keeps_mounted_inodes() {
    let delta = Volume::new();
    let update = |files: &[(&str, &str)]| {
        let (paths, mounted) = (["/app".into()], ["/app/a".into()]);
        copies::update(delta.directory.path(), &paths, &mounted, &archive(files)[..]).unwrap();
        ["/app", "/app/a"].map(|path| delta.file(path).metadata().unwrap().ino())
    };
    assert_eq!(update(&[("/app/a", "first"), ("/app/b", "b")]), update(&[("/app/a", "2")]));
    assert_eq!(delta.text("/app/a"), "2");
    assert!(!delta.file("/app/b").exists());
}

#[test]
fn store_reads_version_1_and_refuses_newer_versions() {
    let volume = Volume::new();
    let write = |name, text: &str| fs::write(volume.directory.path().join(name), text).unwrap();
    let version = r#"{"kind":"file","digest":"ab","mode":416,"uid":1,"gid":2}"#;
    let entry = format!(r#""/app/a":{{"version":{version},"ctime":[3,4]}}"#);
    write("index.json", &format!(r#"{{"version":1,"entries":{{{entry}}}}}"#));
    write("roots.json", r#"{"version":1,"entries":["/app"]}"#);
    assert_eq!(volume.states(), [("/app/a".into(), FileState::Deleted)]);
    write("roots.json", r#"{"version":2,"entries":7}"#);
    assert!(volume.store.roots().unwrap_err().text().contains("version 2"));
}

#[test]
fn push_and_copy_keep_times_pipes_and_special_mode_bits() {
    let (volume, delta) = (Volume::new(), Volume::new());
    let own = volume.directory.path().metadata().unwrap();
    let mut plan = PushPlan { roots: ["/app".into()].into(), ..PushPlan::default() };
    let mut upload = tar::Builder::new(Vec::new());
    let entries = [
        ("/app", FileKind::Directory, tar::EntryType::Directory, 0o1755),
        ("/app/file", FileKind::File, tar::EntryType::Regular, 0o4755),
        ("/app/link", FileKind::Link, tar::EntryType::Symlink, 0o777),
        ("/app/pipe", FileKind::Other, tar::EntryType::Fifo, 0o640),
    ];
    for (path, kind, entry_type, mode) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(entry_type);
        header.set_size(0);
        header.set_mode(0o700);
        header.set_link_name("nowhere").unwrap();
        upload.append_data(&mut header, &path[1..], std::io::empty()).unwrap();
        let (uid, gid, modified) = (own.uid(), own.gid(), Some(TIME));
        let (digest, origin, also_pulled) = (String::new(), String::new(), Vec::new());
        let version = FileVersion { kind, digest, mode, uid, gid, modified, origin, also_pulled };
        plan.files.insert(path.to_owned(), version);
    }
    let upload = [serde_json::to_vec(&plan).unwrap(), b"\n".into(), upload.into_inner().unwrap()];
    push::push(&volume.store, &upload.concat()[..]).unwrap();
    let (paths, mut packed) = (vec!["/app".to_owned()], Vec::new());
    let request = StoreRequest::Pack { paths: paths.clone() };
    serve(&volume.store, request, std::io::empty(), &mut packed).unwrap();
    // The first update creates the copy, and the second one corrects its times.
    for _ in 0..2 {
        copies::update(delta.directory.path(), &paths, &[], &packed[..]).unwrap();
        for (path, kind, _, mode) in entries {
            for side in [&volume, &delta] {
                let found = side.file(path).symlink_metadata().unwrap();
                let found = (store::kind(&found), found.mode() & 0o7777, side.time(path));
                assert_eq!(found, (kind, mode, TIME), "{path}");
            }
            store::set_modified(&delta.file(path), (1, 0)).unwrap();
        }
    }
}

#[test]
fn touch_silently_skips_written_and_protected_files() {
    let volume = Volume::new();
    let names = ["/app/a", "/app/protected", "/app/written"];
    volume.push(&names.map(|name| (name, "text")), PushPlan::default());
    fs::write(volume.file("/app/written"), "container").unwrap();
    let times = names.map(|name| (name.to_owned(), (7, 8))).into();
    let protected = ["/app/protected".into()].into();
    let report = volume.push(&[], PushPlan { times, protected, ..PushPlan::default() });
    assert_eq!(names.map(|name| volume.time(name) == (7, 8)), [true, false, false]);
    assert_eq!(Vec::from_iter(report.applied), ["/app/a"]);
    assert!(report.kept.is_empty() && report.withheld.is_empty());
    assert_eq!(volume.states()[0], ("/app/a".into(), FileState::Pushed));
}

#[test]
fn watchers_get_events_and_files_stay_pushed() {
    use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
    use rustix::fs::{CWD, FileType, Mode};
    let volume = Volume::new();
    volume.push(&[("/app/a", "a"), ("/app/sub/b", "b")], PushPlan::default());
    let pipe = volume.file("/app/pipe");
    rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    symlink(".", volume.file("/app/link")).unwrap();
    let watcher = inotify::init(CreateFlags::NONBLOCK).unwrap();
    let wanted = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
    inotify::add_watch(&watcher, volume.file("/app"), wanted).unwrap();
    let top = fs::File::open(volume.file("/app")).unwrap().into();
    let paths = ["a", "link", "link/a", "pipe", "sub/gone"].map(str::to_owned).into();
    watchers::notify_below(&top, &paths).unwrap();
    let mut buffer = [std::mem::MaybeUninit::uninit(); 1024];
    let (mut reader, mut events) = (inotify::Reader::new(&watcher, &mut buffer), Vec::new());
    while let Ok(event) = reader.next() {
        let kind = if event.events().contains(ReadFlags::MODIFY) { "modify" } else { "close" };
        events.push(format!("{kind} {}", event.file_name().unwrap().to_string_lossy()));
    }
    assert_eq!(events, ["modify a", "close a", "modify link", "modify pipe", "modify sub"]);
    assert_eq!(volume.time("/app/a"), TIME);
    assert!(volume.states().iter().all(|(_, state)| *state == FileState::Pushed));
}

#[test]
fn moved_files_keep_their_records_and_replace_no_file() {
    let volume = Volume::new();
    volume.push(&[("/app/old/a", "a"), ("/app/taken/b", "b")], PushPlan::default());
    assert!(moving::rename(&volume.store, "/app/old", "/app/taken").is_err());
    assert!(moving::rename(&volume.store, "/app/old/a", "/app/taken/b").is_err());
    for _ in 0..2 {
        moving::rename(&volume.store, "/app/old", "/new").unwrap();
    }
    assert_eq!([volume.text("/new/a"), volume.text("/app/taken/b")], ["a", "b"]);
    assert_eq!(
        Vec::from_iter(volume.store.index().unwrap().into_keys()),
        ["/app/taken/b", "/new/a"]
    );
    assert_eq!(Vec::from_iter(volume.store.roots().unwrap()), ["/app", "/new"]);
}

#[test]
fn restored_file_disk_keeps_only_its_directory_and_follows_later_moves() {
    let volume = Volume::new();
    volume.push(&[("/app/data/a", "a"), ("/app/other", "b")], PushPlan::default());
    for (directory, former) in
        [("/b/data", "/app/data"), ("/b/data", "/app/data"), ("/d", "/never-mounted")]
    {
        rebase(volume.directory.path(), directory, &[former.into()]).unwrap();
        assert_eq!(volume.text(&format!("{directory}/a")), "a");
        assert_eq!(Vec::from_iter(volume.store.roots().unwrap()), [directory]);
        assert!(!volume.file("/app/other").exists());
    }
}

#[test]
fn file_disk_without_its_former_directory_loses_nothing() {
    let volume = Volume::new();
    volume.push(&[("/app/a", "a")], PushPlan::default());
    rebase(volume.directory.path(), "/app", &["/elsewhere".into()]).unwrap();
    assert_eq!(volume.text("/app/a"), "a");
}

#[test]
fn file_disk_from_before_several_moves_gets_the_right_directory() {
    let volume = Volume::new();
    volume.push(&[("/app/data/a", "a"), ("/app/b", "b")], PushPlan::default());
    rebase(volume.directory.path(), "/old", &["/app".into(), "/between".into()]).unwrap();
    assert_eq!(volume.text("/old/b"), "b");
    rebase(volume.directory.path(), "/new/data", &["/old/data".into(), "/new/data".into()])
        .unwrap();
    assert_eq!(volume.text("/new/data/a"), "a");
}
