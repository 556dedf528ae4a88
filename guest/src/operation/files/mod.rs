//! Operations on pushed files: on their volume, and on a container's copies of them.
//!
//! ```text
//!  files/       the pushed paths
//!  roots.json   the paths that were named in pushes
//!  index.json   the version of each file at its last push
//!  pending.json the changes of an operation that has not saved the index yet
//!  staging/     a directory for each upload in progress
//!  overwrite.*  the new content and the path of a file that is being rewritten in place
//! ```
//!
//! Guarantees: a push changes nothing until its upload is complete. Without `force`, no operation
//! overwrites or deletes data that a container wrote. No operation writes through a symbolic link.
//! After an interruption or on a full volume, each file is wholly old or wholly new, and a retry
//! completes the operation.

mod copies;
mod moving;
mod overwrite;
mod push;
mod staging;
mod store;
#[cfg(test)]
mod tests;
mod watchers;

use super::unpack::{UnpackOptions, unpack};
use crate::error::{AgentError, ErrorContext as _};
use crate::{root, volumes};
use berth_model::files::{FilesOperation, StoreRequest};
pub use moving::rebase;
use serde::Serialize;
use std::io::{BufWriter, Read, Write};
use std::path::Path;
use store::Store;

/// Runs a file operation. `mounted` lists the pushed paths that the container has mounted as
/// copies.
pub fn run(
    operation: FilesOperation,
    mounted: &[String],
    input: impl Read,
    out: impl Write,
) -> Result<(), AgentError> {
    match operation {
        FilesOperation::UpdateCopies { paths } => {
            copies::update(Path::new(root::DELTA), &paths, mounted, input)
        }
        FilesOperation::NotifyWatchers => watchers::notify(input),
        FilesOperation::Store { volume, request } => {
            rustix::process::chroot(volumes::home(volume)).during(|| "enter the volume")?;
            serve(&Store::at(Path::new("/")), request, input, out)
        }
    }
}

/// Finishes an interrupted in-place rewrite of a file on the volume at `directory`.
pub fn recover(directory: &Path) {
    let store = Store::at(directory);
    // Acquiring the store's lock also completes an interrupted in-place rewrite. An error is
    // ignored here, because the next operation that changes files reports it.
    if overwrite::is_unfinished(&store) {
        drop(store.lock());
    }
}

fn serve(
    store: &Store,
    request: StoreRequest,
    input: impl Read,
    out: impl Write,
) -> Result<(), AgentError> {
    let mut out = BufWriter::with_capacity(64 << 10, out);
    recover(&store.directory);
    match request {
        StoreRequest::List { paths, pushed_only } => {
            store.list(&paths, pushed_only, |file| write_line(&mut out, &file))?;
        }
        StoreRequest::Resolve { paths } => {
            let sources = paths.iter().map(|(path, create)| store.resolve(path, *create));
            write_line(&mut out, &sources.collect::<Result<Vec<_>, _>>()?)?;
        }
        StoreRequest::Push => {
            write_line(&mut out, &push::push(store, input).map_err(push::with_advice)?)?
        }
        StoreRequest::Pack { paths } => {
            let named = |path: &String| Some((store.locate(path)?, path.as_bytes()[1..].to_vec()));
            super::pack::pack_all(paths.iter().rev().filter_map(named).collect(), &mut out)?;
        }
        StoreRequest::Move { from, to } => moving::rename(store, &from, &to)?,
        StoreRequest::Remove { paths, force } => store.remove(&paths, force)?,
        StoreRequest::Unpack { subpath, is_files_volume, keep_kinds } => {
            let entering = || format!("cannot access path {subpath} of the volume");
            let top = volumes::open_subpath(&store.directory, &subpath, is_files_volume);
            let top = top.during(entering)?;
            rustix::process::fchdir(top)
                .and_then(|()| rustix::process::chroot("."))
                .during(entering)?;
            unpack(input, Path::new("/"), &UnpackOptions { keep_kinds, owner: None })?;
        }
    }
    out.flush().during(|| "write the response")
}

fn write_line(out: &mut impl Write, value: &impl Serialize) -> Result<(), AgentError> {
    let written = serde_json::to_writer(&mut *out, value).map_err(std::io::Error::from);
    written.and_then(|()| out.write_all(b"\n")).during(|| "write the response")
}
