"""A proxy on loopback that records the requests of Docker clients, for api/tests to replay.

Requests are listed in the order in which their responses began. Only a response's status and `Id` are recorded.
"""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedReader
from typing import Any
from urllib.parse import urlsplit

# An allowlist, because headers such as X-Registry-Auth and Authorization hold credentials.
RECORDED_HEADERS = ("connection", "content-type", "upgrade", "user-agent")


class Recorder:
    """Forwards to the endpoint `upstream`, which is tcp://HOST:PORT without TLS. Clients connect to `host`."""

    def __init__(self, upstream: str) -> None:
        address = urlsplit(upstream)
        self.upstream = (address.hostname, address.port)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.host = f"tcp://127.0.0.1:{self.listener.getsockname()[1]}"
        self.requests: list[dict[str, Any]] = []
        threading.Thread(target=self.accept, daemon=True).start()

    def take(self) -> list[dict[str, Any]]:
        """Returns the requests recorded since the last call."""
        requests, self.requests = self.requests, []
        return requests

    def accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with suppress(ConnectionError, EOFError), client, socket.create_connection(self.upstream) as server:
            from_client, from_server = client.makefile("rb"), server.makefile("rb")
            while self.exchange(client, from_client, server, from_server):
                pass

    def exchange(self, client: socket.socket, from_client: BufferedReader, server: socket.socket,
                 from_server: BufferedReader) -> bool:
        """Forwards one request and its response. Returns whether the connection can be reused."""
        head, (method, target, _), headers = read_head(from_client)
        server.sendall(head)
        body = forward_body(from_client, server, headers)
        request: dict[str, Any] = {"method": method, "target": target,
                                   "headers": {name: headers[name] for name in RECORDED_HEADERS if name in headers}}
        if body and headers.get("content-type") == "application/json":
            request["body"] = json.loads(body)
        head, (_, status, _), headers = read_head(from_server)
        request["status"] = int(status)
        self.requests.append(request)
        client.sendall(head)
        if status == "101":
            threading.Thread(target=copy, args=(from_client, server), daemon=True).start()
            copy(from_server, client)
            return False
        body = b"" if method == "HEAD" else forward_body(from_server, client, headers)
        if body.startswith(b"{") and "content-length" in headers and "Id" in (response := json.loads(body)):
            request["id"] = response["Id"]
        return headers.get("connection") != "close"


def read_head(source: BufferedReader) -> tuple[bytes, list[str], dict[str, str]]:
    """Reads an HTTP head. Returns the raw bytes, the three parts of the start line, and the headers by lower-case name."""
    raw = b""
    while not raw.endswith(b"\r\n\r\n"):
        raw += read_line(source)
    first, *lines = raw.decode().strip().split("\r\n")
    fields = (line.partition(":") for line in lines)
    return raw, first.split(" ", 2), {name.lower(): value.strip() for name, _, value in fields}


def read_line(source: BufferedReader) -> bytes:
    if line := source.readline():
        return line
    raise EOFError


def forward_body(source: BufferedReader, sink: socket.socket, headers: dict[str, str]) -> bytes:
    body = bytearray()
    for raw, data in body_chunks(source, headers):
        sink.sendall(raw)
        body += data
    return bytes(body)


def body_chunks(source: BufferedReader, headers: dict[str, str]) -> Iterator[tuple[bytes, bytes]]:
    """Yields each chunk of the body as a pair: with its chunk framing, and without."""
    if headers.get("transfer-encoding") != "chunked":
        data = source.read(int(headers.get("content-length", 0)))
        yield data, data
        return
    size = None
    while size != 0:
        line = read_line(source)
        size = int(line, 16)
        chunk = source.read(size + 2)
        yield line + chunk, chunk[:size]


def copy(source: BufferedReader, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.read1():
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
