//! Compares local files with the endpoint's files, and decides what a push changes. Performs no
//! I/O.
//!
//! Guarantees: only local edits are sent. Existing remote files at or below a protected path are
//! never changed. Every remaining difference is reported, except in modification times.

use super::local::LocalFile;
use berth_model::Timestamp;
use berth_model::files::{
    FileKind, FileState, FileTime, FileVersion, PushPlan, StoredFile, is_within,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[derive(Default)]
pub struct Request {
    pub roots: BTreeSet<String>,
    /// Directories that do not exist locally, to be created on the endpoint if missing.
    pub directories: BTreeSet<String>,
    /// Local paths that containers bind-mount writable. Below these paths, the automatic push of
    /// `berth compose` adds files but never changes or removes any.
    pub protected: BTreeSet<String>,
    /// The protected paths that were restored, each with the time of the first start since. The push
    /// adds only newer files to them.
    pub restored: BTreeMap<String, Option<Timestamp>>,
    /// The ids of the local directories, used to recognize files that this source checkout pushed
    /// or pulled earlier; see [`super::local::origins`].
    pub origins: BTreeSet<String>,
    pub force: bool,
}

/// Paths that still differ between the local checkout and the endpoint after the push.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Locally edited files that are not pushed, because they are below the source of a writable
    /// bind mount.
    pub withheld: Vec<String>,
    /// Local files that are not added to restored data.
    pub not_in_restored: Vec<String>,
    /// Files that a container changed or deleted and that are unchanged locally.
    pub changed: Vec<String>,
    /// Paths that exist only on the endpoint. For a directory, only the directory itself is listed
    /// here.
    pub extra: Vec<String>,
    /// Files whose local owner or mode differs from the version that another checkout pushed.
    pub foreign: Vec<String>,
    /// Local sockets and devices, which are never pushed.
    pub skipped: Vec<String>,
}

pub fn plan(
    request: &Request,
    local: &BTreeMap<String, LocalFile>,
    remote: &BTreeMap<String, StoredFile>,
) -> (PushPlan, Differences) {
    let Request { roots, directories, force, .. } = request;
    let mut plan = PushPlan { force: *force, removes_pulled: true, ..PushPlan::default() };
    let mut differences = Differences::default();
    for (path, file) in local {
        let (stored, mut version) = (remote.get(path), file.version.clone());
        if let Some((stored, last)) = stored.and_then(|it| Some((it, it.pushed.as_ref()?))) {
            if let Some(origin) = request.origin_of(last) {
                version.origin.clone_from(origin);
            }
            let is_edited = !version.has_content_of(last)
                || version.edits_owner(last)
                || version.edits_mode(last);
            let is_current = stored.state == FileState::Pushed || stored.is_pulled;
            let access = (version.mode, version.uid, version.gid);
            let is_forced =
                *force && !(is_current && access == (stored.mode, stored.uid, stored.gid));
            if is_edited && request.protects(path) {
                differences.withheld.push(path.clone());
                continue;
            } else if !is_edited && !is_forced {
                if !is_current {
                    differences.changed.push(path.clone());
                } else if access != (last.mode, last.uid, last.gid) {
                    differences.foreign.push(path.clone());
                }
                continue;
            }
        } else if request.restored.iter().any(|(it, start)| {
            is_within(path, it) && remote.contains_key(it) && !is_newer(&version, *start)
        }) {
            differences.not_in_restored.extend(stored.is_none().then(|| path.clone()));
            continue;
        }
        plan.files.insert(path.clone(), version);
        plan.bytes += file.size;
    }
    let mut extra = BTreeSet::new();
    let absent =
        remote.iter().filter(|(it, _)| !local.contains_key(*it) && !directories.contains(*it));
    for (path, stored) in absent {
        if request.removes(stored) {
            plan.removed.insert(path.clone());
        } else if stored.state != FileState::Deleted && stored.kind != FileKind::Other {
            if !Path::new(path).ancestors().any(|outer| extra.contains(outer)) {
                differences.extra.push(path.clone());
            }
            extra.insert(Path::new(path));
        }
    }
    plan.roots.clone_from(roots);
    plan.protected.clone_from(&request.protected);
    for path in directories.iter().filter(|path| !remote.contains_key(*path)) {
        // Use the owner and mode that Docker Engine gives a missing bind source.
        plan.files.insert(path.clone(), FileVersion::of_directory(0o755, 0, 0));
        plan.roots.insert(path.clone());
    }
    plan.times = times(request, &plan, local, remote);
    (plan, differences)
}

fn is_newer(file: &FileVersion, than: Option<Timestamp>) -> bool {
    file.modified
        .zip(than)
        .is_some_and(|((seconds, _), than)| i128::from(seconds) * 1000 > i128::from(than.0))
}

/// Returns the modification times to set on paths that `plan` does not write: the times that
/// changed, and the times of the directories whose entries `plan` changes. Only the checkout that
/// last pushed or pulled a path sets its time, because each clone has its own times.
fn times(
    request: &Request,
    plan: &PushPlan,
    local: &BTreeMap<String, LocalFile>,
    remote: &BTreeMap<String, StoredFile>,
) -> BTreeMap<String, FileTime> {
    let changed = plan.files.keys().chain(&plan.removed);
    let parents: BTreeSet<&Path> = changed.filter_map(|path| Path::new(path).parent()).collect();
    let unsent = local.iter().filter(|(path, _)| !plan.files.contains_key(*path));
    let times = unsent.filter_map(|(path, file)| {
        let (stored, time) = (remote.get(path)?, file.version.modified?);
        let last = stored.pushed.as_ref()?;
        let is_set = (last.modified != Some(time) || parents.contains(Path::new(path)))
            && (stored.state == FileState::Pushed || stored.is_pulled)
            && !last.origin.is_empty()
            && request.origins.contains(&last.origin)
            && !request.protects(path);
        is_set.then(|| (path.clone(), time))
    });
    times.collect()
}

impl Request {
    /// Returns the id of the directory in this source checkout that pushed or pulled `version`, if
    /// any.
    fn origin_of<'a>(&self, version: &'a FileVersion) -> Option<&'a String> {
        version.origins().find(|origin| self.origins.contains(*origin))
    }

    fn protects(&self, path: &str) -> bool {
        self.protected.iter().any(|mount| is_within(path, mount))
    }

    /// Returns whether a stored file that is missing locally counts as deleted by the user.
    fn removes(&self, stored: &StoredFile) -> bool {
        let Some(last) = &stored.pushed else { return false };
        // If a container wrote the file and only another source checkout pulled it, the file never
        // existed in this checkout, so its absence is not a deletion.
        let was_here = self.origin_of(last).is_some() || stored.state != FileState::Written;
        (was_here || self.force)
            && self.roots.iter().any(|root| is_within(&stored.path, root))
            && !self.protects(&stored.path)
            // Keep a stored path that is, or contains, a bind source that Compose creates on
            // demand: such a source need not exist locally.
            && !self.directories.iter().any(|directory| is_within(directory, &stored.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(digest: &str, origin: &str, uid: u32) -> FileVersion {
        let (kind, digest, origin) = (FileKind::File, digest.to_owned(), origin.to_owned());
        let (modified, also_pulled) = (Some((1, 0)), Vec::new());
        FileVersion { kind, digest, mode: 0o644, uid, gid: uid, modified, origin, also_pulled }
    }

    /// Plans a push to an endpoint whose files were pushed with uid 1 from source checkout `a`.
    /// Returns the paths to send, the paths to remove and the differences.
    fn check(request: Request, origin: &str, uid: u32) -> (String, String, Differences) {
        let local = ["same", "edited", "new", "written", "deleted"].map(|name| {
            (format!("/p/{name}"), LocalFile { version: version(name, origin, uid), size: 1 })
        });
        let remote = [
            ("/p/same", Some("same"), FileState::Pushed),
            ("/p/edited", Some("old"), FileState::Pushed),
            ("/p/written", Some("written"), FileState::Written),
            ("/p/deleted", Some("deleted"), FileState::Deleted),
            ("/p/gone", Some("gone"), FileState::Pushed),
            ("/p/pulled", Some("pulled"), FileState::Written),
            ("/p/table", None, FileState::Written),
            ("/p/table/row", None, FileState::Written),
            ("/data", Some(""), FileState::Pushed),
            ("/data/seed", Some("seed"), FileState::Pushed),
        ];
        let remote = remote.map(|(path, digest, state)| {
            let (path, kind, is_pulled) = (path.to_owned(), FileKind::File, path == "/p/pulled");
            let (size, mode, uid, gid, pushed) =
                (1, 0o644, 1, 1, digest.map(|it| version(it, "a", 1)));
            (
                path.clone(),
                StoredFile { path, kind, state, size, mode, uid, gid, pushed, is_pulled },
            )
        });
        let request = Request {
            roots: ["/p".to_owned()].into(),
            directories: ["/data", "/logs"].map(str::to_owned).into(),
            origins: [origin.to_owned()].into(),
            ..request
        };
        let (plan, differences) = plan(&request, &local.into(), &remote.into());
        let sent: Vec<_> = plan.files.into_keys().collect();
        (sent.join(" "), Vec::from_iter(plan.removed).join(" "), differences)
    }

    #[test]
    fn push_sends_only_local_edits_and_reports_remote_differences() {
        let (sent, removed, differences) = check(Request::default(), "a", 1);
        assert_eq!([sent, removed], ["/logs /p/edited /p/new", "/p/gone /p/pulled"]);
        assert_eq!(differences.changed, ["/p/deleted", "/p/written"]);
        assert_eq!(differences.extra, ["/data/seed", "/p/table"]);
    }

    #[test]
    fn forced_push_overwrites_changes_by_containers() {
        let (sent, ..) = check(Request { force: true, ..Request::default() }, "a", 1);
        assert_eq!(sent, "/logs /p/deleted /p/edited /p/new /p/written");
    }

    #[test]
    fn push_from_second_source_checkout_keeps_remote_owners_and_container_files() {
        let (sent, removed, differences) = check(Request::default(), "b", 2);
        assert_eq!([sent, removed], ["/logs /p/edited /p/new", "/p/gone"]);
        assert_eq!(differences.foreign, ["/p/same"]);
        assert!(
            check(Request::default(), "a", 2).0.contains("/p/same"),
            "a changed owner counts as an edit"
        );
    }

    #[test]
    fn times_are_pushed_only_from_same_checkout_and_outside_writable_mounts() {
        let check = |origin: &str, protected: &str| {
            let (mut local, mut remote) = (BTreeMap::new(), BTreeMap::new());
            for (path, digest, nanos, state) in [
                ("/p/d", "old", 0, FileState::Pushed),
                ("/p/d/edited", "new", 1, FileState::Pushed),
                ("/p/same", "old", 0, FileState::Pushed),
                ("/p/touched", "old", 1, FileState::Pushed),
                ("/p/written", "old", 1, FileState::Written),
            ] {
                let (path, pushed) = (path.to_owned(), Some(version("old", "a", 1)));
                let version =
                    FileVersion { modified: Some((1, nanos)), ..version(digest, origin, 1) };
                local.insert(path.clone(), LocalFile { version, size: 1 });
                let (kind, size, mode, uid, gid, is_pulled) =
                    (FileKind::File, 1, 0o644, 1, 1, false);
                remote.insert(
                    path.clone(),
                    StoredFile { path, kind, state, size, mode, uid, gid, pushed, is_pulled },
                );
            }
            let (origins, protected) = ([origin.to_owned()].into(), [protected.to_owned()].into());
            let request = Request { origins, protected, ..Request::default() };
            let (plan, differences) = plan(&request, &local, &remote);
            assert!(differences.foreign.is_empty());
            assert!(differences.withheld.iter().all(|path| path == "/p/d/edited"));
            Vec::from_iter(plan.times.into_keys()).join(" ")
        };
        assert_eq!(check("a", "/other"), "/p/d /p/touched");
        assert_eq!([check("b", "/other"), check("a", "/p")], ["", ""]);
    }

    #[test]
    fn push_only_adds_files_below_writable_mount() {
        let request = Request { protected: ["/p".to_owned()].into(), ..Request::default() };
        let (sent, removed, differences) = check(request, "a", 1);
        assert_eq!([sent, removed], ["/logs /p/new", ""]);
        assert_eq!(differences.withheld, ["/p/edited"]);
        assert_eq!(differences.extra, ["/data/seed", "/p/gone", "/p/pulled", "/p/table"]);
    }

    #[test]
    fn push_adds_to_restored_data_only_files_from_after_its_first_start() {
        let local =
            |name: &str| (name.to_owned(), LocalFile { version: version(name, "a", 1), size: 1 });
        let (path, kind, state) = ("/data".to_owned(), FileKind::Directory, FileState::Written);
        let stored = StoredFile {
            path,
            kind,
            state,
            size: 0,
            mode: 0,
            uid: 0,
            gid: 0,
            pushed: None,
            is_pulled: false,
        };
        let request = |start| Request {
            restored: ["/data", "/new"].map(|it| (it.to_owned(), start)).into(),
            ..Request::default()
        };
        let local = ["/data", "/data/wal-2", "/new"].map(local).into();
        let remote = [(stored.path.clone(), stored)].into();
        assert!(
            plan(&request(Some(Timestamp(999))), &local, &remote)
                .0
                .files
                .contains_key("/data/wal-2")
        );
        let (plan, differences) = plan(&request(None), &local, &remote);
        assert_eq!(Vec::from_iter(plan.files.into_keys()), ["/new"]);
        assert_eq!(differences.not_in_restored, ["/data/wal-2"]);
    }
}
