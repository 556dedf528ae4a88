//! Commands in a running container VM: single requests, and sessions over a WebSocket.

use super::{ProblemView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The WebSocket subprotocol of a terminal session.
pub const TERMINAL_PROTOCOL: &str = "berth.terminal";
/// Prefix of a subprotocol that carries a token. Browsers cannot set headers on a WebSocket.
pub const BEARER_PROTOCOL: &str = "berth.bearer.";
/// The first byte of a binary message from the server, which names the stream of the other bytes.
pub const TERMINAL_STDOUT: u8 = 1;
pub const TERMINAL_STDERR: u8 = 2;

/// A process to run in a container. Omitted settings are inherited from the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecProcess {
    /// Program and arguments.
    #[schemars(schema_with = "bounds::command")]
    pub command: Vec<String>,
    /// Additional environment variables, as `NAME=value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::variables")]
    pub environment: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::USER))]
    pub user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub working_directory: Option<String>,
    /// Give the process all capabilities.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
}

/// The body of `POST /v1/container-vms/{container}/exec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecOptions {
    #[serde(flatten)]
    pub process: ExecProcess,
    /// Text for the process's stdin, which is closed afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::EXEC_OUTPUT_MAX))]
    pub stdin: Option<String>,
}

/// The result of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExecResultView {
    /// Absent if the process was still running when the wait ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Invalid UTF-8 is replaced.
    pub stdout: String,
    pub stderr: String,
    /// Whether `stdout` or `stderr` was cut after 1 MiB.
    pub truncated: bool,
}

/// The first message of a terminal session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct TerminalRequest {
    #[serde(flatten)]
    pub process: ExecProcess,
    /// Run the process on a terminal. Its stderr then arrives as stdout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Forward the client's binary messages to the process's stdin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<u16>,
}

/// A text message from the client, after the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum TerminalControl {
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Closes the process's stdin. Has no effect on a terminal.
    Eof,
}

/// The only text message from the server. It ends the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum TerminalEnd {
    Exit { exit_code: i32 },
    Error { problem: Box<ProblemView> },
}
