//! The supported routes of the Docker API. A scope is a path, and its names are HTTP methods.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use super::list::{self, Item, Items, item};
use super::simulated_cell;

const KIND: &str = "docker-routes";

#[test]
fn released_docker_routes_are_still_served() {
    let cell = simulated_cell("rn-docker", 29400);
    let host = cell.docker(1).host;
    let is_served = |route: &Item| is_served(host.trim_start_matches("tcp://"), route);
    if list::recording().is_some() {
        list::record(KIND, &known_routes().into_iter().filter(is_served).collect());
    }
    let absent = [("/absent", "GET"), ("/info", "DELETE"), ("/plugins", "GET")];
    list::assert_kept(&list::released(KIND), &absent, is_served);
}

/// Whether berth serves a Docker API route. The probe sends an invalid token, so that no handler
/// runs: some handlers would contact a registry. A supported route returns 401, an unsupported
/// route 501 and an unknown route 404.
fn is_served(address: &str, (path, method): &Item) -> bool {
    let path = path.replace(['{', '}'], "");
    let mut stream = TcpStream::connect(address).expect("the Docker endpoint listens");
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer invalid\r\n\
         Content-Length: 0\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).expect("a request can be sent");
    let mut status = String::new();
    BufReader::new(stream).read_line(&mut status).expect("the server sends a status line");
    match status.split(' ').nth(1) {
        Some("401") => true,
        Some("404" | "501") => false,
        Some(_) | None => panic!("{method} {path} with an invalid token: {status}"),
    }
}

/// The routes that have a handler, parsed from the route table's source, because no API document
/// lists them.
fn known_routes() -> Items {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/docker/src/routes.rs");
    let source = std::fs::read_to_string(file).expect("the route table");
    let rows = source.lines().filter(|line| line.contains("\", By("));
    rows.map(|row| row.split('"').collect::<Vec<_>>()).map(|row| item(row[3], row[1])).collect()
}
