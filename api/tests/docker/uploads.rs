//! Tests that a client that is refused during an upload gets the error response instead of a broken
//! pipe.

use crate::cell::{http, with_cell};
use serde_json::json;

#[test]
fn client_can_finish_sending_body_of_refused_upload() {
    with_cell(0, |cell| async move {
        // Make the body larger than the socket buffers, so that the client is still uploading when
        // the server refuses the request.
        let body = "x".repeat(16 << 20);
        for (method, path, status) in [
            ("POST", "/v1.50/no/such/path", 404),
            ("POST", "/v9.99/images/load", 400),
            ("POST", "/v1.50/containers/create", 413),
            ("POST", "/v1.50/containers/create?name=%21", 400),
            ("POST", "/v1.50/images/create?fromSrc=-&repo=UPPER", 400),
            ("PUT", "/v1.50/containers/nobody/archive?path=/", 404),
        ] {
            let answer = http::request(cell.docker, method, path, &[], &body).await;
            assert_eq!(answer.status, status, "{path}: {answer:?}");
        }
    });
}

#[test]
fn large_environment_is_stored_completely_or_error_states_size_limit() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let variables = |count| -> Vec<String> {
            (0..count).map(|number| format!("V{number}={}", "x".repeat(100_000))).collect()
        };
        let id = cell.created("large", &["sleep"], json!({"Env": variables(7)})).await;
        let inspected = cell.get(&format!("/containers/{id}/json")).await.json();
        let inspected = inspected["Config"]["Env"].as_array().unwrap();
        assert!(variables(7).into_iter().all(|variable| inspected.contains(&json!(variable))));

        let labels = json!({"Image": "busybox", "Labels": {"large": "x".repeat(400_000)}});
        for body in [json!({"Image": "busybox", "Env": variables(8)}), labels] {
            let refused = cell.create("", body).await;
            assert_eq!(refused.status, 413);
            assert!(refused.message().contains("limit of 768 KiB"), "{}", refused.message());
        }
        assert_eq!(cell.post(&format!("/containers/{id}/start")).await.status, 204);
        let exec = json!({"Cmd": ["true"], "Env": variables(2)});
        let refused = cell.send(&format!("/containers/{id}/exec"), exec).await;
        assert!(refused.message().contains("limit of 128 KiB"), "{}", refused.message());
    });
}
