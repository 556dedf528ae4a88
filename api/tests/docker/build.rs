//! Builds are refused, and both kinds of client see why.

use crate::cell::{http, with_cell};
use hyper::Request;

const ALTERNATIVE: &str = "build elsewhere, then docker save and docker load";

#[test]
fn the_classic_builder_can_send_its_whole_context_before_it_reads_the_refusal() {
    with_cell(0, |cell| async move {
        // More than the socket buffers hold.
        let context = "x".repeat(32 << 20);
        let answer = http::post(cell.docker, "/v1.50/build", &context).await;
        assert_eq!(answer.status, 501);
        assert!(answer.message().contains(ALTERNATIVE), "{answer:?}");
    });
}

#[test]
fn every_grpc_call_of_buildx_but_prune_is_refused_with_the_alternative() {
    with_cell(0, |cell| async move {
        let headers = [("connection", "Upgrade"), ("upgrade", "h2c")];
        let open = http::Open::send(cell.docker, "POST", "/grpc", &headers, "").await;
        assert_eq!(open.status, 101);
        let (mut client, connection) = h2::client::handshake(open.stream).await.unwrap();
        tokio::spawn(connection);
        for (method, status) in [("ListWorkers", "9"), ("Solve", "9"), ("Prune", "0")] {
            let uri = format!("http://docker/moby.buildkit.v1.Control/{method}");
            client = client.ready().await.unwrap();
            let request = Request::post(uri).body(()).unwrap();
            let (response, _body) = client.send_request(request, false).unwrap();
            let response = response.await.unwrap();
            assert_eq!(response.headers()["grpc-status"], status, "{method}");
            let message = response.headers().get("grpc-message").map(|text| text.to_str().unwrap());
            assert_eq!(message.is_some_and(|text| text.contains(ALTERNATIVE)), status != "0");
        }
    });
}
