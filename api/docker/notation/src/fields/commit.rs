//! Field rules for the body of `POST /commit`. Only settings that an image can store are honoured.
//! The other settings apply only to a container.

use super::Rule::{Honoured, Never};
use super::{Default, Field, Rule};

const CONTAINER_ONLY: Rule = Never(
    "it applies to a container, not to an image; pass it to docker run instead",
    &[Default::Text("false")],
);

pub const COMMIT: &[Field] = &[
    Field("Hostname", CONTAINER_ONLY),
    Field("Domainname", CONTAINER_ONLY),
    Field("User", Honoured),
    Field("AttachStdin", CONTAINER_ONLY),
    Field("AttachStdout", CONTAINER_ONLY),
    Field("AttachStderr", CONTAINER_ONLY),
    Field("ExposedPorts", Honoured),
    Field("Tty", CONTAINER_ONLY),
    Field("OpenStdin", CONTAINER_ONLY),
    Field("StdinOnce", CONTAINER_ONLY),
    Field("Env", Honoured),
    Field("Cmd", Honoured),
    Field("Healthcheck", Honoured),
    Field("Healthcheck.Test", Honoured),
    Field("Healthcheck.Interval", Honoured),
    Field("Healthcheck.Timeout", Honoured),
    Field("Healthcheck.Retries", Honoured),
    Field("Healthcheck.StartPeriod", Honoured),
    Field("Healthcheck.StartInterval", Honoured),
    Field("ArgsEscaped", CONTAINER_ONLY),
    Field("Image", CONTAINER_ONLY),
    Field("Volumes", Honoured),
    Field("WorkingDir", Honoured),
    Field("Entrypoint", Honoured),
    Field("NetworkDisabled", CONTAINER_ONLY),
    Field("MacAddress", CONTAINER_ONLY),
    Field("OnBuild", Honoured),
    Field("Labels", Honoured),
    Field("StopSignal", Honoured),
    Field("StopTimeout", CONTAINER_ONLY),
    Field("Shell", Honoured),
];
