//! Released names that berth itself does not use.

use crate::Datastore;
use std::io;
use std::path::{Path, PathBuf};

#[doc(hidden)]
impl Datastore {
    pub fn throw_away(&self, directory: &Path) -> io::Result<Option<PathBuf>> {
        self.move_to_trash(directory)
    }
}
