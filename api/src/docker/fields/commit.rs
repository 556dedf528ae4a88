//! The rows of the body of `POST /commit`: the container settings that an image can store. The
//! other settings apply only to one container.

use super::Rule::{Honoured, Never};
use super::{Default, Field, Rule};

const OF_A_RUN: Rule = Never(
    "it applies to a container, not to an image; pass it to docker run instead",
    &[Default::Text("false")],
);

pub const COMMIT: &[Field] = &[
    Field("Hostname", OF_A_RUN),
    Field("Domainname", OF_A_RUN),
    Field("User", Honoured),
    Field("AttachStdin", OF_A_RUN),
    Field("AttachStdout", OF_A_RUN),
    Field("AttachStderr", OF_A_RUN),
    Field("ExposedPorts", Honoured),
    Field("Tty", OF_A_RUN),
    Field("OpenStdin", OF_A_RUN),
    Field("StdinOnce", OF_A_RUN),
    Field("Env", Honoured),
    Field("Cmd", Honoured),
    Field("Healthcheck", Honoured),
    Field("Healthcheck.Test", Honoured),
    Field("Healthcheck.Interval", Honoured),
    Field("Healthcheck.Timeout", Honoured),
    Field("Healthcheck.Retries", Honoured),
    Field("Healthcheck.StartPeriod", Honoured),
    Field("Healthcheck.StartInterval", Honoured),
    Field("ArgsEscaped", OF_A_RUN),
    Field("Image", OF_A_RUN),
    Field("Volumes", Honoured),
    Field("WorkingDir", Honoured),
    Field("Entrypoint", Honoured),
    Field("NetworkDisabled", OF_A_RUN),
    Field("MacAddress", OF_A_RUN),
    Field("OnBuild", Honoured),
    Field("Labels", Honoured),
    Field("StopSignal", Honoured),
    Field("StopTimeout", OF_A_RUN),
    Field("Shell", Honoured),
];
