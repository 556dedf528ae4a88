//! `docker attach` over a websocket, as browsers use it. Messages carry the raw stream, without
//! Docker's frames. Both directions close together. An interrupted stream ends without the closing
//! handshake.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use crate::takeover::RawConnection;
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// The only supported websocket version, as defined by RFC 6455.
const VERSION: &[u8] = b"13";
/// Maximum size of a message from a client, in bytes. Each message is buffered in full.
const MESSAGE_MAX: usize = 4 << 20;
/// Maximum size of a message to a client, in bytes.
const CHUNK_MAX: usize = 64 << 10;
/// How long to wait for the client to complete the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Validates the websocket handshake and returns the upgrade response.
pub fn accept(headers: &HeaderMap) -> Result<Answer, DockerError> {
    let header_is = |name: HeaderName, expected: &[u8]| {
        headers.get(name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(expected))
    };
    let is_handshake = header_is(header::UPGRADE, b"websocket")
        && header_is(header::SEC_WEBSOCKET_VERSION, VERSION);
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_handshake).ok_or_else(|| {
        DockerError::bad(
            "this route requires a websocket of version 13; without one, use POST \
             /containers/{id}/attach",
        )
    })?;
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes()))
        .map_err(|error| DockerError::internal(error.to_string()))?;
    Ok(answer::websocket(accept))
}

/// Serves a websocket client until its session ends. `session` receives the message payloads as a
/// raw byte stream, like a hijacked connection.
pub async fn serve<S: Future<Output = ()>>(
    call: &Call,
    raw_connection: RawConnection,
    session: impl FnOnce(RawConnection) -> S,
) {
    let (reader, writer) = raw_connection.split();
    let config = WebSocketConfig::default()
        .max_message_size(Some(MESSAGE_MAX))
        .max_frame_size(Some(MESSAGE_MAX));
    let connection = tokio::io::join(reader, writer);
    let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
    let (inside, outside) = tokio::io::duplex(CHUNK_MAX);
    let inside = RawConnection { early: Bytes::new(), io: Box::new(inside) };
    let relaying = async {
        tokio::select! {
            // Poll `cut_off` (server shutdown or invalid credential) first. A cut-off also ends the
            // session, and `relay` would report that end to the client as a clean websocket close.
            biased;
            _ = call.cut_off() => {}
            () = relay(socket, outside) => {}
        }
    };
    tokio::join!(session(inside), relaying);
}

/// Relays in both directions until the client closes the websocket or the output ends.
async fn relay<S>(socket: WebSocketStream<S>, stream: DuplexStream)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut client, mut messages) = socket.split();
    let (mut output, mut stdin) = tokio::io::split(stream);
    let mut receiving = std::pin::pin!(async {
        // The websocket library answers pings automatically.
        while let Some(Ok(message)) = messages.next().await {
            if message.is_binary() || message.is_text() {
                // Ignore write errors and keep reading the websocket: a session that accepts no
                // more stdin may still have output for the client.
                let _ = stdin.write_all(&message.into_data()).await;
            }
        }
    });
    let sending = async {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_MAX);
            match output.read_buf(&mut chunk).await {
                Ok(0) | Err(_) => return client.close().await,
                Ok(_) => client.send(Message::Binary(chunk.freeze())).await?,
            }
        }
    };
    let sent = tokio::select! {
        () = &mut receiving => return,
        sent = sending => sent,
    };
    match sent {
        Ok(()) => {
            // Wait for the client's close frame, but give up after the timeout.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, receiving).await;
        }
        Err(error) => tracing::debug!(%error, "websocket client disconnected"),
    }
}
