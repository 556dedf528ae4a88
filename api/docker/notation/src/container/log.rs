//! `--log-driver` and `--log-opt`.

use super::request::{boolean, size};
use crate::{Invalid, POD_ADVICE};
use berth_model::container::definition::LogDefinition;
use berth_model::container::log_driver::{LogDriver, Syslog, SyslogFormat, SyslogServer};
use berth_model::{Bytes, ContainerId, ContainerVm};
use regex_lite::Regex;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfigRequest {
    #[serde(rename = "Type")]
    pub kind: Option<String>,
    pub config: Option<BTreeMap<String, String>>,
}

const FACILITIES: [&str; 24] = [
    "kern",
    "user",
    "mail",
    "daemon",
    "auth",
    "syslog",
    "lpr",
    "news",
    "uucp",
    "cron",
    "authpriv",
    "ftp",
    "ntp",
    "security",
    "console",
    "solaris-cron",
    "local0",
    "local1",
    "local2",
    "local3",
    "local4",
    "local5",
    "local6",
    "local7",
];
const DAEMON: u8 = 3;
/// Docker Engine log drivers that berth does not support.
const UNSUPPORTED_DRIVERS: [&str; 8] =
    ["awslogs", "etwlogs", "fluentd", "gcplogs", "gelf", "journald", "logentries", "splunk"];
/// Docker Engine's defaults for `max-size` and `max-file` of the `local` driver.
const LOCAL_DEFAULTS: (Option<Bytes>, u64) = (Some(Bytes::mib(20)), 5);
/// Options of the file drivers that select the [`attributes`] of each line.
const ATTRIBUTE_OPTIONS: [&str; 5] = ["env", "env-regex", "labels", "labels-regex", "tag"];

impl From<LogConfigRequest> for LogDefinition {
    fn from(LogConfigRequest { kind, config }: LogConfigRequest) -> Self {
        Self { driver: kind.unwrap_or_default(), options: config.unwrap_or_default() }
    }
}

pub(crate) fn resolve(log: LogDefinition, id: ContainerId) -> Result<LogDriver, Invalid> {
    let LogDefinition { driver, mut options } = log;
    let kind = driver.as_str();
    match options.remove("mode").as_deref() {
        None | Some("" | "blocking") => {}
        Some(mode) => {
            return Err(Invalid::bad(format!(
                "log opt mode={mode} is refused: output is written to a file, so a slow reader \
                 never blocks it; leave it out"
            )));
        }
    }
    let driver = match kind {
        "" | "json-file" => file(&mut options, (None, 1))?,
        "local" => file(&mut options, LOCAL_DEFAULTS)?,
        "none" => LogDriver::None,
        "syslog" => LogDriver::Syslog(Box::new(syslog(&mut options, id)?)),
        other if UNSUPPORTED_DRIVERS.contains(&other) => {
            // A pod has neither systemd nor Windows.
            let works_in_pod = !matches!(other, "journald" | "etwlogs");
            let pod = if works_in_pod { format!(", or {POD_ADVICE}") } else { String::new() };
            return Err(Invalid::NotYet(format!(
                "log driver {other} is not supported yet; use json-file, local, syslog or none{pod}"
            )));
        }
        other => {
            let text = format!("logger: no log driver named '{other}' is registered");
            return Err(Invalid::Bad(text));
        }
    };
    match options.keys().next() {
        None => Ok(driver),
        Some(known) if ATTRIBUTE_OPTIONS.contains(&known.as_str()) => Err(Invalid::NotYet(
            format!("log opt {known} is not supported yet with log driver {kind}; leave it out"),
        )),
        Some(unknown) => {
            let kind = if kind.is_empty() { "json-file" } else { kind };
            Err(Invalid::bad(format!("unknown log opt '{unknown}' for {kind} log driver")))
        }
    }
}

/// Parses the options of the `json-file` and `local` log drivers. berth keeps one log per container
/// instead of rotated files, and limits its size to `max-size` multiplied by `max-file`.
fn file(
    options: &mut BTreeMap<String, String>,
    (default_size, default_files): (Option<Bytes>, u64),
) -> Result<LogDriver, Invalid> {
    for name in ATTRIBUTE_OPTIONS {
        let Some(value) = options.remove(name) else { continue };
        if name.ends_with("-regex")
            && let Err(error) = Regex::new(&value)
        {
            return Err(Invalid::bad(format!("invalid log opt {name}: {error}")));
        }
        if name == "tag" && expand_tag(&value, Default::default()).contains("{{") {
            let known = TAG_FIELDS.map(|it| format!("{{{{.{it}}}}}")).join(", ");
            return Err(Invalid::bad(format!(
                "log opt tag {value:?} is not supported; use {known}"
            )));
        }
    }
    let files = match options.remove("max-file") {
        None => default_files,
        Some(text) => {
            let files = text.parse::<u64>().ok().filter(|files| *files >= 1);
            files.ok_or_else(|| Invalid::bad("max-file cannot be less than 1"))?
        }
    };
    // `compress` applies only to rotated files, so it has no effect.
    if let Some(text) = options.remove("compress").filter(|text| boolean(text).is_none()) {
        return Err(Invalid::bad(format!("invalid log opt compress={text}; use true or false")));
    }
    let file_size = match options.remove("max-size").as_deref() {
        None | Some("") => default_size,
        Some("-1") => None,
        Some(text) => Some(size(text)?),
    };
    Ok(LogDriver::Kept { most: file_size.map(|size| Bytes(size.0.saturating_mul(files))) })
}

const TAG_FIELDS: [&str; 7] =
    ["ID", "FullID", "Name", "ImageID", "ImageFullID", "ImageName", "DaemonName"];

fn expand_tag(tag: &str, values: [&str; TAG_FIELDS.len()]) -> String {
    let tag = tag.replace("{{ ", "{{").replace(" }}", "}}");
    TAG_FIELDS
        .iter()
        .zip(values)
        .fold(tag, |tag, (name, value)| tag.replace(&format!("{{{{.{name}}}}}"), value))
}

/// Returns the attributes that `docker logs --details` shows for a container with these log options.
pub fn attributes(
    options: &BTreeMap<String, String>,
    vm: &ContainerVm,
) -> BTreeMap<String, String> {
    let labels = Vec::from_iter(vm.spec.labels.iter().map(|(name, value)| (&**name, &**value)));
    let variables = Vec::from_iter(vm.spec.environment.iter().filter_map(|it| it.split_once('=')));
    let option = |name: &str| options.get(name).filter(|it| !it.is_empty());
    let mut all = BTreeMap::new();
    for (kind, pairs) in [("labels", labels), ("env", variables)] {
        let listed = BTreeSet::from_iter(option(kind).into_iter().flat_map(|it| it.split(',')));
        let pattern = option(&format!("{kind}-regex")).and_then(|it| Regex::new(it).ok());
        for (name, value) in pairs {
            if listed.contains(name) || pattern.as_ref().is_some_and(|it| it.is_match(name)) {
                all.insert(name.to_owned(), value.to_owned());
            }
        }
    }
    let (id, image) = (vm.id.to_string(), format!("sha256:{}", vm.spec.image));
    let values =
        [&id[..12], &id, &vm.name, &image[7..19], &image, &vm.spec.image_reference, "docker"];
    all.extend(option("tag").map(|tag| ("tag".to_owned(), expand_tag(tag, values))));
    all
}

fn syslog(options: &mut BTreeMap<String, String>, id: ContainerId) -> Result<Syslog, Invalid> {
    let address = options.remove("syslog-address").unwrap_or_default();
    let server = match address.split_once("://") {
        Some(("udp", at)) => with_port(at).map(SyslogServer::Udp),
        Some(("tcp", at)) => with_port(at).map(SyslogServer::Tcp),
        Some(("unix", path)) if path.starts_with('/') => Some(SyslogServer::Unix(path.to_owned())),
        None if address.is_empty() => Some(SyslogServer::Unix("/dev/log".to_owned())),
        Some(_) | None => None,
    };
    let server = server.ok_or_else(|| {
        Invalid::bad(format!(
            "syslog-address {address:?} is not supported; write udp://HOST:PORT, tcp://HOST:PORT or \
             unix:///PATH, and an IPv6 address in brackets"
        ))
    })?;
    let facility = options.remove("syslog-facility").unwrap_or_default();
    let known = FACILITIES.iter().position(|known| *known == facility);
    let number = known.and_then(|number| u8::try_from(number).ok());
    let number = number.or_else(|| facility.parse().ok().filter(|number| *number < 24));
    let facility = match (number, facility.as_str()) {
        (Some(number), _) => number,
        (None, "") => DAEMON,
        (None, other) => return Err(Invalid::bad(format!("invalid syslog facility: {other}"))),
    };
    let format = match options.remove("syslog-format").as_deref() {
        None | Some("") => SyslogFormat::Plain,
        Some("rfc3164") => SyslogFormat::Rfc3164,
        Some("rfc5424") => SyslogFormat::Rfc5424,
        Some("rfc5424micro") => SyslogFormat::Rfc5424Micro,
        Some(_) => return Err(Invalid::bad("Invalid syslog format")),
    };
    let tag = options.remove("tag").unwrap_or_default();
    let tag = tag.replace("{{.ID}}", &id.short()).replace("{{.FullID}}", &id.to_string());
    if tag.contains("{{") || tag.contains(char::is_control) {
        return Err(Invalid::bad(format!(
            "log opt tag {tag:?} is not supported: write plain text, {{{{.ID}}}} or {{{{.FullID}}}}"
        )));
    }
    let tag = if tag.is_empty() { id.short() } else { tag };
    Ok(Syslog { server, facility, format, tag })
}

fn with_port(at: &str) -> Option<String> {
    let (host, port) = match at.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port.parse::<u16>().ok()?),
        Some(_) | None => (at, 514),
    };
    let is_valid = !host.is_empty() && (host.starts_with('[') || !host.contains(':'));
    is_valid.then(|| format!("{host}:{port}"))
}

#[doc(hidden)]
pub use crate::compat::definition::in_log::*;

#[cfg(test)]
mod tests {
    use super::*;

    fn check(kind: &str, options: &[(&str, &str)]) -> Result<LogDriver, String> {
        let config = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let request = LogConfigRequest { kind: Some(kind.to_owned()), config: Some(config) };
        read(&request, ContainerId::from_bytes([7; 32])).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn json_file_limit_is_max_size_times_max_file() {
        let most = |options| check("json-file", options);
        assert_eq!(most(&[]), Ok(LogDriver::Kept { most: None }));
        let both = most(&[("max-size", "10m"), ("max-file", "3")]);
        assert_eq!(both, Ok(LogDriver::Kept { most: Some(Bytes::mib(30)) }));
        assert_eq!(most(&[("max-file", "0")]).unwrap_err(), "max-file cannot be less than 1");
        let unknown = most(&[("frob", "1")]).unwrap_err();
        assert_eq!(unknown, "unknown log opt 'frob' for json-file log driver");
        // Without `max-size`, the log is unlimited regardless of `max-file`.
        assert_eq!(most(&[("max-file", "3")]), Ok(LogDriver::Kept { most: None }));
        assert!(most(&[("compress", "gzip")]).unwrap_err().contains("compress"));
        assert!(check("gelf", &[]).unwrap_err().contains("not supported yet"));
        let unknown = check("frob", &[]).unwrap_err();
        assert_eq!(unknown, "logger: no log driver named 'frob' is registered");
    }

    #[test]
    fn local_driver_has_default_limit_and_accepts_compress() {
        let kept = |mib: u64| -> Result<LogDriver, String> {
            Ok(LogDriver::Kept { most: Some(Bytes::mib(mib)) })
        };
        assert_eq!(check("local", &[]), kept(100));
        assert_eq!(check("local", &[("max-size", "10m"), ("compress", "true")]), kept(50));
        assert_eq!(check("local", &[("max-file", "2")]), kept(40));
        let unknown = check("local", &[("frob", "1")]).unwrap_err();
        assert_eq!(unknown, "unknown log opt 'frob' for local log driver");
    }

    #[test]
    fn syslog_options_and_addresses_are_parsed() {
        let driver = check(
            "syslog",
            &[
                ("syslog-address", "tcp://10.0.0.1"),
                ("syslog-facility", "local3"),
                ("syslog-format", "rfc5424"),
                ("tag", "web/{{.ID}}"),
            ],
        );
        let LogDriver::Syslog(syslog) = driver.unwrap() else {
            panic!("expected the syslog driver")
        };
        assert_eq!(syslog.server, SyslogServer::Tcp("10.0.0.1:514".to_owned()));
        assert_eq!((syslog.facility, syslog.tag.as_str()), (19, "web/070707070707"));
        let server = |address| match check("syslog", &[("syslog-address", address)]) {
            Ok(LogDriver::Syslog(syslog)) => Some(syslog.server),
            Ok(LogDriver::Kept { .. } | LogDriver::None) | Err(_) => None,
        };
        let udp = |at: &str| Some(SyslogServer::Udp(at.to_owned()));
        assert_eq!(server("udp://[fd00::1]"), udp("[fd00::1]:514"));
        assert_eq!(server("udp://[fd00::1]:5514"), udp("[fd00::1]:5514"));
        for invalid in ["ftp://x", "udp://", "udp://:514", "udp://fd00::1", "tcp://x:y"] {
            assert_eq!(server(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn attribute_options_select_labels_variables_and_the_tag() {
        let mut vm = crate::container::tests::vm(berth_model::VmState::Created, Default::default());
        let spec = std::sync::Arc::make_mut(&mut vm.spec);
        spec.environment = vec!["STAGE=a=b".to_owned(), "KEY=x".to_owned()];
        let map = |all: &[(&str, &str)]| {
            BTreeMap::from_iter(all.iter().map(|it| (it.0.to_owned(), it.1.to_owned())))
        };
        spec.labels = map(&[("app", "web"), ("other", "x")]);
        let options =
            map(&[("labels", "app,absent"), ("env-regex", "^ST"), ("tag", "{{ .Name }}")]);
        assert_eq!(
            attributes(&options, &vm),
            map(&[("STAGE", "a=b"), ("app", "web"), ("tag", &vm.name)])
        );
        let check = |options| resolve(LogDefinition { driver: String::new(), options }, vm.id);
        check(options).unwrap();
        check(map(&[("tag", "{{.Node}}")])).unwrap_err();
        check(map(&[("env-regex", "(")])).unwrap_err();
    }
}
