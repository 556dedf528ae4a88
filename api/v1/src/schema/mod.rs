//! Validates JSON bodies against the schemas of the OpenAPI document, so the documentation and the
//! checks have one source.
//!
//! A body is walked once, without building a tree, before it is deserialized into its type. The
//! first violation is reported with its path. Depth is limited. Only the subset of JSON Schema that
//! the views use is supported. A schema with other keywords fails to compile, and a test compiles
//! all schemas.
//!
//! Handlers check the constraints that span several fields.

mod check;
mod distinct;
mod node;
mod walk;

pub use check::{Numbers, ValidationError, check, plain};
pub use node::{Node, compile};

/// Maximum nesting depth of a request body.
pub const DEPTH_MAX: u32 = 32;
