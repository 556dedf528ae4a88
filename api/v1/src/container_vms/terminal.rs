//! An interactive exec over a WebSocket.
//!
//! ```text
//!  client: TerminalRequest ─► stdin as binary, TerminalControl as text …
//!  server:                    output as binary, with the stream in the first byte … ─► TerminalEnd
//! ```
//!
//! Guarantees: a session that the server ends has a last message with the exit code or the reason.

use super::selected::Selected;
use super::{container, exec};
use crate::call::Call;
use crate::errors::{OPERATION_PROBLEMS, Problem, ProblemKind};
use crate::operation::{HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::schema::{self, Node};
use actix_web::HttpResponse;
use actix_web::http::header::{self, HeaderName};
use actix_web::{HttpRequest, web};
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::containers::exec::{Exec, ExecInput, host_for_exec};
use berth_api_operations::containers::input::{AtEof, Stdin};
use berth_api_operations::containers::output::{ClientGone, OutputSink};
use berth_docker_notation::container::exec::ExecCreate;
use berth_model::Access;
use berth_model::stream::OutputStream;
use berth_model::view::{
    BEARER_PROTOCOL, TERMINAL_PROTOCOL, TERMINAL_STDERR, TERMINAL_STDOUT, TerminalControl,
    TerminalEnd, TerminalRequest,
};
use bytes::{Bytes, BytesMut};
use futures_util::stream::SplitStream;
use futures_util::{SinkExt, StreamExt};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// Maximum size of a message from the client, in bytes.
const MESSAGE_MAX: usize = 1 << 20;
const BUFFER: usize = 64 << 10;
/// Number of messages that are buffered in each direction.
const CAPACITY: usize = 8;
/// How long the client may take for its first message, and to read the last one.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

static REQUEST: LazyLock<Node> = LazyLock::new(|| {
    let mut generator = schemars::SchemaGenerator::default();
    let schema = schema_of::<TerminalRequest>(&mut generator).to_value();
    schema::compile(&schema, generator.definitions()).expect("a test compiles this schema")
});

type Socket = WebSocketStream<DuplexStream>;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/container-vms/{container}/terminal",
    id: "openTerminal",
    needs: RequiredAccess::Endpoint(Access::Operator),
    tag: "container-vms",
    summary: "Run a command interactively, over a WebSocket. The manual describes the messages.",
    parameters: &[&[container("worker")]],
    body: None,
    answers: &[ResponseSpec {
        status: 101,
        summary: "The connection is now a WebSocket.",
        content: &[],
        etag: false,
    }],
    problems: OPERATION_PROBLEMS,
    links: &[],
    handler: handler!(open),
}];

/// Returns the token that a browser sent as a subprotocol, in the form of an `Authorization` header.
pub fn offered_token(request: &HttpRequest) -> Option<String> {
    let token = protocols(request).find_map(|protocol| protocol.strip_prefix(BEARER_PROTOCOL))?;
    Some(format!("Bearer {token}"))
}

fn protocols(request: &HttpRequest) -> impl Iterator<Item = &str> {
    let values = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL);
    values.filter_map(|value| value.to_str().ok()).flat_map(|list| list.split(',')).map(str::trim)
}

async fn open(mut call: Call) -> Result<HttpResponse, Problem> {
    let selected = Selected::own(&call).await?;
    host_for_exec(selected.target()).map_err(|error| call.problem(error))?;
    let payload = call.payload.take();
    let headers = call.request.headers();
    let is = |name: HeaderName, expected: &[u8]| {
        headers.get(name).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(expected))
    };
    let is_handshake =
        is(header::UPGRADE, b"websocket") && is(header::SEC_WEBSOCKET_VERSION, b"13");
    let Some((key, payload)) =
        headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_handshake).zip(payload)
    else {
        let detail = "a terminal needs a WebSocket of version 13 over HTTP/1.1; without one, use POST …/exec";
        return Err(Problem::new(ProblemKind::NotSupported, detail));
    };
    let (permit, heartbeat) = (crate::sse::stream_permit(&call)?, call.api.limits.heartbeat);
    let (ours, theirs) = tokio::io::duplex(BUFFER);
    actix_rt::spawn(async move {
        let _permit = permit;
        let config = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_MAX))
            .max_frame_size(Some(MESSAGE_MAX));
        serve(selected, Socket::from_raw_socket(ours, Role::Server, Some(config)).await, heartbeat)
            .await;
    });
    let mut response = HttpResponse::SwitchingProtocols();
    response
        .upgrade("websocket")
        .insert_header((header::SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes())));
    if protocols(&call.request).any(|protocol| protocol == TERMINAL_PROTOCOL) {
        response.insert_header((header::SEC_WEBSOCKET_PROTOCOL, TERMINAL_PROTOCOL));
    }
    Ok(response.streaming(connect(payload, theirs)))
}

/// Connects `io` to an upgraded connection, which actix-web presents as the request's payload and
/// the response's body. Returns that body.
fn connect(
    mut payload: web::Payload,
    io: DuplexStream,
) -> impl futures_util::Stream<Item = std::io::Result<Bytes>> {
    let (reader, mut writer) = tokio::io::split(io);
    actix_rt::spawn(async move {
        while let Some(Ok(chunk)) = payload.next().await
            && writer.write_all(&chunk).await.is_ok()
        {}
        // Shutting down a pipe cannot fail.
        let _ = writer.shutdown().await;
    });
    futures_util::stream::try_unfold(reader, async |mut reader| {
        let mut chunk = BytesMut::with_capacity(BUFFER);
        Ok((reader.read_buf(&mut chunk).await? > 0).then(|| (chunk.freeze(), reader)))
    })
}

async fn serve(selected: Selected, socket: Socket, heartbeat: Duration) {
    let (mut client, mut messages) = socket.split();
    let (output, mut outgoing) = mpsc::channel(CAPACITY);
    let mut sending = std::pin::pin!(async {
        loop {
            match timeout(heartbeat, outgoing.recv()).await {
                Ok(Some(message)) => client.send(message).await?,
                Ok(None) => return client.close().await,
                Err(_) => client.send(Message::Ping(Bytes::new())).await?,
            }
        }
    });
    let mut sink = Sink(output);
    let ended = tokio::select! {
        ended = session(&selected, &mut messages, &mut sink) => ended,
        error = selected.context.cut_off() => Err(Problem::of(&selected.view.fleet, error)),
        _ = &mut sending => return,
    };
    let end = match ended {
        Ok(Some(exit_code)) => TerminalEnd::Exit { exit_code },
        Ok(None) => return,
        Err(problem) => {
            let mut problem = Box::new(problem.view());
            problem.request_id = selected.write.request_id.to_string();
            TerminalEnd::Error { problem }
        }
    };
    let last = async move { sink.0.send(Message::text(serde_json::json!(end).to_string())).await };
    // Read on until the client closes too. Unread input would reset the connection, and the client
    // could lose the last message.
    let draining = async { while let Some(Ok(_)) = messages.next().await {} };
    // The session is over, whether or not the client takes the rest.
    let _ = timeout(CLIENT_TIMEOUT, async { tokio::join!(last, sending, draining) }).await;
}

/// Runs the client's command. Returns its exit code, or `None` if the client has left.
async fn session(
    selected: &Selected,
    messages: &mut SplitStream<Socket>,
    sink: &mut Sink,
) -> Result<Option<i32>, Problem> {
    let first = timeout(CLIENT_TIMEOUT, next(messages)).await;
    let request: TerminalRequest = match first
        .map_err(|_| Problem::bad("the first message did not arrive in time"))??
    {
        Some(Message::Text(text)) => parse(&crate::route::checked(&REQUEST, text.into())?)?,
        Some(_) => {
            return Err(Problem::bad("the first message must be text, with the command as JSON"));
        }
        None => return Ok(None),
    };
    let size = request.rows.zip(request.columns);
    let settings = ExecCreate {
        tty: Some(request.tty),
        attach_stdin: Some(request.stdin),
        console_size: size.map(|(rows, columns)| [rows, columns]),
        ..exec::settings(request.process)?
    };
    // The container may have moved or stopped since the handshake.
    let (context, problem) = (&selected.context, |error| Problem::of(&selected.view.fleet, error));
    let (view, id) = (context.view().await.map_err(problem)?, selected.id.to_string());
    let (exec, spec) = Exec::create(context, view.target(&id).map_err(problem)?, settings)
        .await
        .map_err(problem)?;
    let (input, stdin) = mpsc::channel(CAPACITY);
    let reading = async {
        while let Some(message) = next(messages).await? {
            let data = match message {
                Message::Text(text) => match parse(text.as_bytes())? {
                    TerminalControl::Eof => Stdin::Eof,
                    TerminalControl::Resize { rows, columns } => {
                        // The process may be starting or have ended, which is no reason to end the
                        // session.
                        let _ = exec.resize(context, (rows, columns)).await;
                        continue;
                    }
                },
                Message::Binary(data) => Stdin::Data(data),
                Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_) => {
                    continue;
                }
            };
            // The process may have ended. Its exit code is still to be sent.
            let _ = input.send(data).await;
        }
        Ok(None)
    };
    let at_eof = if request.stdin { AtEof::CloseStdin } else { AtEof::GoOn };
    let running =
        exec.run(context, &spec, ExecInput { stdin, at_eof, size }, sink, std::future::pending);
    tokio::select! {
        forwarded = running => exec::exit_code(context, &exec, forwarded).await.map(Some),
        left = reading => left,
    }
}

/// Returns the client's next text or binary message, or `None` if it has left.
async fn next(messages: &mut SplitStream<Socket>) -> Result<Option<Message>, Problem> {
    use tokio_tungstenite::tungstenite::Error::Capacity;
    loop {
        match messages.next().await {
            Some(Ok(message)) if message.is_text() || message.is_binary() => {
                return Ok(Some(message));
            }
            Some(Ok(_)) => {}
            Some(Err(Capacity(_))) => {
                return Err(Problem::new(
                    ProblemKind::TooLarge,
                    format!("a message is larger than {MESSAGE_MAX} bytes"),
                ));
            }
            Some(Err(_)) | None => return Ok(None),
        }
    }
}

fn parse<T: serde::de::DeserializeOwned>(text: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(text)
        .map_err(|error| Problem::new(ProblemKind::Invalid, format!("invalid message: {error}")))
}

struct Sink(mpsc::Sender<Message>);

impl OutputSink for Sink {
    async fn write(&mut self, stream: OutputStream, _: u64, data: Bytes) -> Result<(), ClientGone> {
        let tag = if stream == OutputStream::Stderr { TERMINAL_STDERR } else { TERMINAL_STDOUT };
        self.0.send(Message::binary([&[tag], &data[..]].concat())).await.map_err(|_| ClientGone)
    }
}
