//! Reads complete responses from a scheduler. At most [`MAX_LENGTH`] bytes are buffered.

use crate::{ClientError, view};
use reqwest::{Response, StatusCode};
use serde::de::DeserializeOwned;

/// Maximum size of a response or a streamed event, in bytes. Far more than the API ever sends.
pub const MAX_LENGTH: usize = 256 << 20;

pub async fn read<T: DeserializeOwned>(response: Response) -> Result<T, ClientError> {
    let status = response.status();
    let bytes = content(response).await?;
    // Parse an empty response as `null`, so that it deserializes to `()`.
    let empty = status == StatusCode::ACCEPTED && bytes.is_empty();
    if empty || status == StatusCode::NO_CONTENT {
        return serde_json::from_str("null").map_err(ClientError::Content);
    }
    serde_json::from_slice(&bytes).map_err(ClientError::Content)
}

pub async fn text(response: Response) -> Result<String, ClientError> {
    Ok(String::from_utf8_lossy(&content(response).await?).into_owned())
}

pub async fn error_for_status(response: Response) -> Result<Response, ClientError> {
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let body = text(response).await?;
    match serde_json::from_str::<view::ProblemView>(&body) {
        Ok(problem) => Err(ClientError::Problem(Box::new(problem))),
        Err(_) => Err(ClientError::Status {
            status: status.as_u16(),
            body: body.chars().take(500).collect(),
        }),
    }
}

async fn content(mut response: Response) -> Result<Vec<u8>, ClientError> {
    let mut content = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(ClientError::Answer)? {
        if content.len() + chunk.len() > MAX_LENGTH {
            return Err(ClientError::TooLong);
        }
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

/// Tracks the size of the current server-sent event, to enforce [`MAX_LENGTH`].
#[derive(Default)]
pub struct EventMeter {
    length: usize,
    in_line: bool,
}

impl EventMeter {
    /// Counts the next chunk of the stream. An empty line ends an event and resets the count.
    pub fn count(&mut self, chunk: &[u8]) -> Result<(), ClientError> {
        for byte in chunk {
            self.length += 1;
            match byte {
                b'\n' if !self.in_line => self.length = 0,
                b'\n' => self.in_line = false,
                b'\r' => {}
                _ => self.in_line = true,
            }
            if self.length > MAX_LENGTH {
                return Err(ClientError::TooLong);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_size_limit_applies_to_each_event_separately() {
        let chunk = vec![b'x'; MAX_LENGTH / 2];
        let mut meter = EventMeter::default();
        for _ in 0..3 {
            meter.count(&chunk).unwrap();
            meter.count(b"\r\n\r\n").unwrap();
        }
        // A single newline ends a line but not the event.
        meter.count(&chunk).unwrap();
        meter.count(b"\n").unwrap();
        assert!(matches!(meter.count(&chunk), Err(ClientError::TooLong)));
    }
}
