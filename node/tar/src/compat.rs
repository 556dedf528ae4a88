//! Released names that berth itself does not use.

use crate::entry::TarEntry;

#[doc(hidden)]
impl TarEntry {
    pub fn words(&self) -> usize {
        self.metadata_size()
    }
}
