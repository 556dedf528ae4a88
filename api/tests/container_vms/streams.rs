//! Exec, terminals, followed logs and archives through `/v1`.

use super::{create, tenant};
use crate::cell::caller::EMPTY;
use crate::cell::{Cell, with_networks};
use berth_model::stream::OutputStream;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{Error, Message};

/// Opens a terminal as a browser does, with the token as a subprotocol. The error is an HTTP status.
async fn terminal(cell: &Cell, name: &str, token: &str) -> Result<WebSocketStream<TcpStream>, u16> {
    let url = format!("ws://{}/v1/container-vms/{name}/terminal", cell.api);
    let mut request = url.into_client_request().unwrap();
    let protocols = format!("berth.terminal, berth.bearer.{token}");
    request.headers_mut().insert("sec-websocket-protocol", protocols.parse().unwrap());
    let stream = TcpStream::connect(cell.api).await.unwrap();
    match tokio_tungstenite::client_async(request, stream).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("{error}"),
    }
}

async fn next_data(socket: &mut WebSocketStream<TcpStream>) -> Vec<u8> {
    loop {
        let message = socket.next().await.unwrap().unwrap();
        if !message.is_ping() {
            return message.into_data().to_vec();
        }
    }
}

#[test]
fn exec_returns_output_and_needs_a_running_container_and_an_operator() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        create(&tenant, "web", json!({})).await.expect(201);
        let (line, cat) =
            ("POST /container-vms/web/exec", json!({"command": ["cat"], "stdin": "hi"}));
        tenant.v1(line, cat.clone()).await.expect(409);
        tenant.start("web").await.expect(204);
        let result = tenant.v1(line, cat.clone()).await.expect(200);
        assert_eq!((&result["stdout"], &result["exit_code"]), (&json!("hi"), &json!(0)));

        let viewer = json!({"name": "viewer", "grant": {"kind": "api", "role": "viewer"}});
        let viewer = tenant.with_token(&tenant.v1("POST /tokens", viewer).await.expect(201));
        viewer.v1(line, cat).await.expect(403);
        viewer.v1("GET /container-vms/web/archive?path=/etc", EMPTY).await.expect(403);
        assert_eq!(terminal(&cell, "web", &viewer.secret).await.err(), Some(403));
    });
}

#[test]
fn terminal_relays_input_and_reports_the_exit_code() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        create(&tenant, "web", json!({"start": true})).await.expect(201);
        let other = cell.tenant("other").await;
        assert_eq!(terminal(&cell, "web", &other.secret).await.err(), Some(404));
        assert_eq!(terminal(&cell, "web", "wrong").await.err(), Some(401));

        let mut socket = terminal(&cell, "web", &tenant.secret).await.unwrap();
        socket.send(Message::text(r#"{"command": ["cat"], "stdin": true}"#)).await.unwrap();
        socket.send(Message::binary(&b"hi"[..])).await.unwrap();
        assert_eq!(next_data(&mut socket).await, b"\x01hi");
        socket.send(Message::text(r#"{"type": "eof"}"#)).await.unwrap();
        let end: Value = serde_json::from_slice(&next_data(&mut socket).await).unwrap();
        assert_eq!(end, json!({"type": "exit", "exit_code": 0}));

        let mut socket = terminal(&cell, "web", &tenant.secret).await.unwrap();
        socket.send(Message::text(r#"{"command": ["cat"], "typo": 1}"#)).await.unwrap();
        let end: Value = serde_json::from_slice(&next_data(&mut socket).await).unwrap();
        assert_eq!(end["type"], "error", "{end}");
    });
}

#[test]
fn followed_log_has_old_and_new_lines_and_ends_with_the_run() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let body = json!({"command": ["say-and-sleep"], "start": true});
        let vm = create(&tenant, "web", body).await.expect(201);
        let path = "/v1/container-vms/web/logs?follow=true&all=true";
        let mut response = tenant.open(cell.api, "GET", path).await;
        let run = cell.nodes[0].fake.run(vm["id"].as_str().unwrap());
        run.write(OutputStream::Stderr, "ne");
        run.write(OutputStream::Stderr, "w\nunfinished");
        tenant.docker("POST /containers/web/stop", EMPTY).await.expect(204);

        let events = String::from_utf8(response.body().await.unwrap()).unwrap();
        let data = events.lines().filter_map(|line| line.strip_prefix("data: "));
        let lines = data.map(|it| serde_json::from_str::<Value>(it).unwrap()["text"].clone());
        assert_eq!(lines.collect::<Value>(), json!(["up", "new", "unfinished", null]));
        assert!(events.contains("event: end"), "{events}");
    });
}
