//! Field rules for the request bodies of `docker exec`. A container VM supports all of their
//! fields.

use super::Field;
use super::Rule::Honoured;

/// Field rules for `POST /containers/{id}/exec`. `Privileged` grants every capability in the
/// container VM's own kernel.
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

/// Field rules for `POST /exec/{id}/start`. Whether the process has a terminal was decided when the
/// exec was created.
pub const EXEC_START: &[Field] =
    &[Field("Detach", Honoured), Field("Tty", Honoured), Field("ConsoleSize", Honoured)];
