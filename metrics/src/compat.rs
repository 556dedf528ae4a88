//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

pub mod in_fencing {
    pub use crate::fencing::CONNECTIVITY_STATES as STANDINGS;
}
