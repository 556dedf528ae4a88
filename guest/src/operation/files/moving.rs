//! Renames pushed paths: on request, and in a file disk whose directory has changed.
//!
//! Guarantees: the files move in one rename, and a retry completes the index.

use super::store::{Store, is_pushed, remove_all};
use crate::error::{AgentError, ErrorContext as _};
use berth_model::files::{TREE, is_within, overlap};
use berth_model::volume_data::moved_path;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// A symbolic link in a file disk, whose text is the directory under which the disk has its files.
const DIRECTORY: &str = "directory";

pub fn rename(store: &Store, from: &str, to: &str) -> Result<(), AgentError> {
    let _lock = store.lock()?;
    let (old_roots, old_index) = (store.roots()?, store.index()?);
    if let Some((source, _)) = store.find(from) {
        let target = store.locate(to).filter(|_| !overlap(from, to));
        let target =
            target.ok_or_else(|| AgentError::new(format!("cannot move {from} to {to}")))?;
        remove_empty(&target).during(|| format!("replace {to}; remove it with berth files rm"))?;
        let parent = target.parent().map_or(Ok(()), fs::create_dir_all);
        parent.and_then(|()| fs::rename(source, &target)).during(|| format!("move {from}"))?;
    }
    let mut roots: super::store::Roots =
        old_roots.iter().map(|it| moved_path(it, from, to)).collect();
    if is_pushed(&old_roots, from) && store.find(to).is_some() {
        roots.insert(to.to_owned());
    }
    let index = old_index.into_iter().map(|(path, record)| (moved_path(&path, from, to), record));
    store.save(&roots, &index.collect())
}

/// Makes the file disk at `home` hold `directory`. `former` has the earlier paths of those files,
/// oldest first. A backup may have other directories too, which are deleted from this copy.
pub fn rebase(home: &Path, directory: &str, former: &[String]) -> Result<(), AgentError> {
    let store = Store::at(home);
    let recorded = fs::read_link(home.join(DIRECTORY)).ok();
    let recorded = recorded.as_deref().and_then(Path::to_str);
    if recorded == Some(directory) {
        return Ok(());
    }
    let mut all = former.iter().map(String::as_str);
    let former = match recorded {
        Some(outer) => all.rfind(|it| is_within(it, outer)),
        // If none is found, an interrupted call has moved the files, but not yet their records.
        None => all.clone().find(|it| store.find(it).is_some()).or(all.next()),
    };
    if let Some(source) = former.or(recorded) {
        if store.find(source).is_some() {
            keep_only(&store, source)?;
        }
        if source != directory {
            rename(&store, source, directory)?;
        }
    }
    let new = home.join(format!("{DIRECTORY}.new"));
    // After an error, as on a full disk, the next mount repeats these steps without effect.
    let _ = fs::remove_file(&new);
    let _ = std::os::unix::fs::symlink(directory, &new)
        .and_then(|()| fs::rename(&new, home.join(DIRECTORY)));
    Ok(())
}

fn keep_only(store: &Store, kept: &str) -> Result<(), AgentError> {
    let _lock = store.lock()?;
    let (mut roots, mut index) = (store.roots()?, store.index()?);
    let mut parent = store.directory.join(TREE);
    for name in kept.split('/').skip(1) {
        let remove_siblings = || {
            for entry in fs::read_dir(&parent)? {
                let entry = entry?;
                if entry.file_name() != name {
                    remove_all(&entry.path(), &entry.metadata()?)?;
                }
            }
            io::Result::Ok(())
        };
        remove_siblings().during(|| format!("extract {kept} from its backup"))?;
        parent.push(name);
    }
    if roots.iter().all(|it| is_within(it, kept)) {
        return Ok(());
    }
    if is_pushed(&roots, kept) {
        roots.insert(kept.to_owned());
    }
    roots.retain(|it| is_within(it, kept));
    index.retain(|it, _| is_within(it, kept));
    store.save(&roots, &index)
}

/// Removes a tree that has only directories.
fn remove_empty(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        found => {
            let mut directories = vec![(path.to_owned(), found?.is_dir())];
            while let Some((directory, is_directory)) = directories.pop() {
                if !is_directory {
                    return Err(ErrorKind::DirectoryNotEmpty.into());
                }
                for entry in fs::read_dir(directory)? {
                    let entry = entry?;
                    directories.push((entry.path(), entry.file_type()?.is_dir()));
                }
            }
            fs::remove_dir_all(path)
        }
    }
}
