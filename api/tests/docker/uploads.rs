//! A client that is refused while it uploads gets the answer, and not a broken pipe.

use crate::cell::{http, with_cell};

#[test]
fn a_refused_upload_can_be_sent_to_its_end() {
    with_cell(0, |cell| async move {
        // More than the socket buffers hold.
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
