//! The rows of the bodies of `docker exec`. A container VM supports all of their fields.

use super::Field;
use super::Rule::Honoured;

/// `POST /containers/{id}/exec`. `Privileged` gives every capability over the container VM's own
/// kernel.
pub const EXEC_CREATE: &[Field] = &[
    Field("AttachStdin", Honoured),
    Field("AttachStdout", Honoured),
    Field("AttachStderr", Honoured),
    Field("ConsoleSize", Honoured),
    Field("DetachKeys", Honoured),
    Field("Tty", Honoured),
    Field("Env", Honoured),
    Field("Cmd", Honoured),
    Field("Privileged", Honoured),
    Field("User", Honoured),
    Field("WorkingDir", Honoured),
];

/// `POST /exec/{id}/start`. Whether there is a terminal was settled at create.
pub const EXEC_START: &[Field] =
    &[Field("Detach", Honoured), Field("Tty", Honoured), Field("ConsoleSize", Honoured)];
