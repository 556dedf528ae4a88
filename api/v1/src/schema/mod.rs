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

use schemars::{Schema, SchemaGenerator};

pub use check::{Numbers, ValidationError, check, plain};
pub use node::{Node, compile};

/// Registers a type's schema with the generator and returns a reference to the schema.
pub type SchemaOf = fn(&mut SchemaGenerator) -> Schema;
