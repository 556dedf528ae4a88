//! The cell itself: bootstrap, replicas, the feature level, and the roll call after a restore.

pub(super) mod bootstrap;
pub(super) mod feature_level;
pub(super) mod replica_info;
pub(super) mod roll_call;
