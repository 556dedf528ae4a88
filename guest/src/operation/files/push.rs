//! Applies a push to the volume of pushed files.

use super::copies::{Staging, overwrite, set_owner_and_mode};
use super::store::{Index, Record, Roots, Store, has_content, is_pushed, remove_all};
use crate::error::{AgentError, ErrorContext as _};
use berth_model::files::{
    FILES_MAX, FILES_VOLUME, FileKind, FileVersion, PLAN_MAX, PushPlan, PushReport, is_valid_path,
};
use std::fs;
use std::io::{self, BufRead as _, BufReader, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Smaller files are rewritten in place, so that a mount of the file itself sees the change.
const IN_PLACE_MAX: u64 = 32 << 20;
/// The space that an entry needs beyond its content.
const ENTRY_BYTES: u64 = 4096;

struct Push<'a> {
    store: &'a Store,
    /// As they were before this push.
    roots: Roots,
    index: Index,
    force: bool,
    report: PushReport,
}

pub fn push(store: &Store, input: impl Read) -> Result<PushReport, AgentError> {
    let mut input = BufReader::new(input);
    let plan = {
        let mut line = Vec::new();
        input.by_ref().take(PLAN_MAX).read_until(b'\n', &mut line).during(|| "read the push")?;
        serde_json::from_slice::<PushPlan>(&line)
            .map_err(|error| AgentError::new(format!("invalid push: {error}")))?
    };
    let _lock = store.lock()?;
    let (roots, index) = (store.roots()?, store.index()?);
    let all_roots = &roots | &plan.roots;
    let staging = Staging::create(store.directory.join("staging"))?;
    check(store, &plan, &all_roots, &index)?;
    staging.unpack(input)?;
    let uploaded = Store::at(&staging.0);
    let mut contents = plan.files.iter().filter(|(_, it)| it.kind != FileKind::Directory);
    if let Some((path, _)) = contents.find(|(path, it)| {
        uploaded.find(path).is_none_or(|(_, found)| super::store::kind(&found) != it.kind)
    }) {
        return Err(AgentError::new(format!("the upload lacks {path}")));
    }
    let mut push = Push { store, roots, index, force: plan.force, report: PushReport::default() };
    let applied = push.apply(&plan, &uploaded);
    // After an error too, or the files that were written would count as written by containers.
    store.save(&all_roots, &push.index)?;
    applied?;
    if push.report.written + push.report.removed > 0 {
        push.report.changed = plan.roots.into_iter().collect();
    }
    Ok(push.report)
}

fn check(store: &Store, plan: &PushPlan, roots: &Roots, index: &Index) -> Result<(), AgentError> {
    let mut paths = plan.roots.iter().chain(plan.files.keys()).chain(&plan.removed);
    if let Some(path) = paths.find(|path| !is_valid_path(path) || !is_pushed(roots, path)) {
        return Err(AgentError::new(format!("invalid push: bad path {path:?}")));
    }
    let added = plan.files.keys().filter(|path| !index.contains_key(*path)).count();
    if (index.len() + added).saturating_sub(plan.removed.len()) > FILES_MAX {
        return Err(AgentError::new(format!(
            "an endpoint can have at most {FILES_MAX} pushed files; remove some with berth files \
             rm, or use a volume"
        )));
    }
    let space = rustix::fs::statvfs(&store.directory).during(|| "inspect the volume")?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let needed = plan.bytes.saturating_add(ENTRY_BYTES * plan.files.len() as u64);
    if needed > free {
        let (needed, free) = (needed.div_ceil(1 << 20), free >> 20);
        return Err(AgentError::new(format!(
            "the push needs {needed} MiB, and volume {FILES_VOLUME} has {free} MiB free; grow it \
             with docker volume create --label berth.capacity=SIZE {FILES_VOLUME}"
        )));
    }
    Ok(())
}

impl Push<'_> {
    fn apply(&mut self, plan: &PushPlan, uploaded: &Store) -> Result<(), AgentError> {
        for path in plan.removed.iter().rev() {
            self.remove(path).during(|| format!("remove {path}"))?;
        }
        for (path, version) in &plan.files {
            let staged = uploaded.locate(path).unwrap_or_default();
            self.write(path, version, &staged).during(|| format!("write {path}"))?;
        }
        for (path, version) in &plan.pulled {
            let Some((file, found)) = self.store.find(path) else { continue };
            let record = self.index.get(path);
            let is_intact = record.is_some_and(|record| record.is_intact(&file, &found));
            if !is_intact && (record.is_some() || self.index.len() < FILES_MAX) {
                self.index.insert(path.clone(), Record { version: version.clone(), ctime: None });
            }
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) -> io::Result<()> {
        let Some((record, (file, found))) = self.index.remove(path).zip(self.store.find(path))
        else {
            return Ok(());
        };
        if !record.is_intact(&file, &found) && !self.force {
            return Ok(());
        }
        match if found.is_dir() { fs::remove_dir(&file) } else { fs::remove_file(&file) } {
            // It has files that containers wrote.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed.map(|()| self.report.removed += 1),
        }
    }

    fn write(&mut self, path: &str, version: &FileVersion, staged: &Path) -> io::Result<()> {
        let Some(file) = self.store.locate(path) else {
            self.report.kept.push(path.to_owned());
            return Ok(());
        };
        let record = self.index.get(path);
        let mut sets_owner = true;
        if let Ok(found) = fs::symlink_metadata(&file) {
            let is_ours = match record {
                Some(record) => record.is_intact(&file, &found),
                // The parent of an earlier root.
                None => found.is_dir() && !is_pushed(&self.roots, path),
            };
            let keeps_directory = found.is_dir() && version.kind == FileKind::Directory;
            let loses_files =
                found.is_dir() && !keeps_directory && fs::read_dir(&file)?.next().is_some();
            if !self.force && (!is_ours || loses_files) {
                if has_content(&file, &found, version) {
                    let record = Record { version: version.clone(), ctime: None };
                    self.index.insert(path.to_owned(), record);
                } else {
                    self.report.kept.push(path.to_owned());
                }
                return Ok(());
            }
            let keeps_file =
                found.is_file() && version.kind == FileKind::File && found.len() <= IN_PLACE_MAX;
            if keeps_file {
                overwrite(staged, &file)?;
            } else if !keeps_directory {
                remove_all(&file, &found)?;
                create(&file, version, staged)?;
            }
            // Entry points often change the owner of their files, and rely on it.
            let access = |it: &FileVersion| (it.mode, it.uid, it.gid);
            let is_same = record.is_some_and(|record| access(&record.version) == access(version));
            sets_owner = self.force || !is_same || !keeps_file && !keeps_directory;
        } else {
            create(&file, version, staged)?;
        }
        if sets_owner {
            set_owner_and_mode(&file, (version.uid, version.gid), version.mode)?;
        }
        let found = fs::symlink_metadata(&file)?;
        let ctime = Some((found.ctime(), found.ctime_nsec()));
        self.index.insert(path.to_owned(), Record { version: version.clone(), ctime });
        self.report.written += 1;
        Ok(())
    }
}

fn create(file: &Path, version: &FileVersion, staged: &Path) -> io::Result<()> {
    if version.kind == FileKind::Directory {
        return fs::create_dir_all(file);
    }
    fs::create_dir_all(file.parent().unwrap_or(file))?;
    fs::rename(staged, file)
}
