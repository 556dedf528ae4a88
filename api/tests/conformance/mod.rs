//! Tests every route with valid and invalid input. Responses must decode as the types of
//! bollard-stubs, and an unsupported route must report that. The example `check_api_document`
//! checks the same responses against the schemas of the API document.

mod calls;
pub mod models;

use crate::cell::{http, with_cell, with_networks};
use berth_api::docker::routes::{ROUTES, Served};
use calls::{CALLS, INVALID_CALLS, check};

/// Operations that take no input that could be invalid.
const WITHOUT_INPUT: [&str; 6] = [
    "GET /berth/files/uses",
    "POST /build/cancel",
    "GET /_ping",
    "HEAD /_ping",
    "GET /info",
    "GET /version",
];
/// Operations that hijack their connection. Separate tests cover them.
const HIJACKING: [&str; 5] = [
    "POST /berth/pods/{id}/engine",
    "POST /containers/{id}/attach",
    "GET /containers/{id}/attach/ws",
    "POST /grpc",
    "POST /session",
];
/// Operations that succeed only with real VMs. `tests/tests/projects.rs`, `builds.rs` and
/// `project_backups.rs` cover them.
const NEED_GUESTS: [&str; 5] = [
    "POST /berth/files/move",
    "POST /build",
    "POST /berth/files",
    "DELETE /berth/files",
    "GET /berth/files/archive",
];

#[test]
fn every_response_decodes_as_bollard_type() {
    with_networks(1, |cell| async move { check(&cell, CALLS, models::fault).await });
}

#[test]
fn invalid_values_are_refused_with_message() {
    with_networks(1, |cell| async move { check(&cell, INVALID_CALLS, models::fault).await });
}

#[test]
fn every_supported_route_has_valid_and_invalid_test_calls() {
    for (method, path, _) in ROUTES.iter().filter(|route| matches!(route.2, Served::By(_))) {
        let operation = &*format!("{method} {path}");
        let calls = || CALLS.iter().chain(INVALID_CALLS).filter(|call| call.0 == operation);
        let (good, bad) = (calls().any(|call| call.3 < 400), calls().any(|call| call.3 >= 400));
        let is_tested_elsewhere =
            HIJACKING.contains(&operation) || NEED_GUESTS.contains(&operation);
        assert!(good || is_tested_elsewhere, "{operation} never succeeds");
        assert!(bad || WITHOUT_INPUT.contains(&operation), "{operation} never fails");
    }
}

#[test]
fn every_unsupported_route_is_refused_with_message() {
    with_cell(0, |cell| async move {
        for (method, path, _) in ROUTES.iter().filter(|route| !matches!(route.2, Served::By(_))) {
            let path = path.replace("{id}", "some").replace("{name}", "some");
            let answer = http::request(cell.docker, method, &path, &[], "{}").await;
            let is_refused = answer.status == 501 && !answer.message().is_empty();
            assert!(is_refused, "{method} {path}: {answer:?}");
        }
    });
}
