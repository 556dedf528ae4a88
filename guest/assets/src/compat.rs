//! Released names that berth itself does not use.

pub mod in_root {
    pub use crate::print_progress as say;
}
