//! Checks the Docker endpoint against the Docker Engine API document, version 1.50
//! (`api/swagger.yaml` of the moby project), which is not part of this project.
//!
//! `cargo run --package berth-api --example check_api_document -- FILE` compares routes, query
//! parameters and body fields with the document, and validates the responses of an in-process cell
//! against its schemas. It panics at the first check that fails.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a developer tool may print and panic"
)]

#[path = "../../tests/conformance/calls.rs"]
mod calls;
#[path = "../../tests/cell/mod.rs"]
mod cell;
mod responses;
mod schema;
mod tables;

use serde_json::{Value, json};
use std::process::ExitCode;

fn main() -> ExitCode {
    let document = match read_document() {
        Ok(document) => document,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    let document = &document;
    schema::self_test();
    responses::self_test(document);
    tables::check_routes(document);
    println!("ok: every operation has a route, and every route an operation");
    tables::check_queries(document);
    println!("ok: every query parameter has a row, and every row a parameter");
    tables::check_bodies(document);
    println!("ok: every body field has a row, and every row a field");
    tables::check_wrong_values_are_tried(document);
    println!("ok: every operation that takes values is called with a wrong one");
    for calls in [calls::CALLS, calls::INVALID_CALLS] {
        cell::with_networks(1, |cell| async move {
            calls::check(&cell, calls, |operation, answer| {
                responses::fault(document, operation, answer)
            })
            .await;
        });
        println!("ok: {} answers match their schemas", calls.len());
    }
    ExitCode::SUCCESS
}

fn read_document() -> Result<Value, String> {
    let path = std::env::args().nth(1).ok_or("usage: check_api_document FILE")?;
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    let mut document: Value = serde_saphyr::from_str_with_options(
        &text,
        serde_saphyr::options! { strict_booleans: true },
    )
    .map_err(|error| format!("{path}: {error}"))?;
    if document["info"]["version"] != "1.50" {
        return Err(format!("{path} is not version 1.50 of the Docker Engine API document"));
    }
    correct(&mut document);
    Ok(document)
}

/// Changes the document where Docker Engine's responses differ from it.
fn correct(document: &mut Value) {
    let swappiness = &mut document["definitions"]["Resources"]["properties"]["MemorySwappiness"];
    swappiness["x-nullable"] = json!(true);
    // The document has `Id`.
    for path in ["/secrets/create", "/configs/create"] {
        document["paths"][path]["post"]["responses"]["201"]["schema"] =
            json!({"type": "object", "required": ["ID"], "properties": {"ID": {"type": "string"}}});
    }
}
