//! Parses flag values in Docker's syntax: mounts, ports, restart policies and variables.

use berth_client::view::{
    MountKind, MountRequest, PortProtocol, PortRequest, RestartKind, RestartRequest, bounds,
};
use std::net::Ipv4Addr;
use std::time::Duration;

/// The ports of one `--publish` flag.
#[derive(Clone, Debug)]
pub struct Ports(pub Vec<PortRequest>);

/// Parses `[SOURCE:]PATH[:OPTIONS]`.
pub fn parse_mount(text: &str) -> Result<MountRequest, String> {
    let forms = "write it as name:/path, /pushed/files:/path or /path";
    let parts: Vec<&str> = text.split(':').collect();
    let (source, path, options) = match parts[..] {
        [path] => (None, path, None),
        [source, path] if !source.is_empty() => (Some(source), path, None),
        [source, path, options] if !source.is_empty() => (Some(source), path, Some(options)),
        _ => return Err(format!("`{text}` is not a mount; {forms}")),
    };
    if !path.starts_with('/') {
        return Err(format!("the mount point `{path}` is not an absolute path; {forms}"));
    }
    let mut mount = MountRequest::default();
    mount.path = path.to_owned();
    mount.source = source.map(str::to_owned);
    match source {
        Some(source) if source.starts_with('/') => mount.kind = Some(MountKind::Files),
        Some(source) if source.starts_with(['.', '~']) || source.contains('/') => {
            return Err(format!(
                "`{source}` is a relative path; upload the files with `berth files push`, and \
                 mount their absolute path"
            ));
        }
        Some(_) | None => {}
    }
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        match option {
            "ro" => mount.read_only = true,
            "rw" => mount.read_only = false,
            "nocopy" => mount.no_copy = true,
            _ => return Err(format!("`{option}` is not a mount option; use ro, rw or nocopy")),
        }
    }
    Ok(mount)
}

/// Parses `[[ADDRESS:]HOST_PORT:]PORT[/PROTOCOL]`, in which each port may be a range.
pub fn parse_ports(text: &str) -> Result<Ports, String> {
    let invalid = || {
        format!(
            "`{text}` is not a port mapping; write it as 80, 8080:80, 53:53/udp or, with an IPv4 \
             address, 127.0.0.1:8080:80"
        )
    };
    let (mapping, protocol) = match text.split_once('/') {
        None => (text, None),
        Some((mapping, "tcp")) => (mapping, Some(PortProtocol::Tcp)),
        Some((mapping, "udp")) => (mapping, Some(PortProtocol::Udp)),
        Some((_, other)) => return Err(format!("cannot publish `{other}` ports; use tcp or udp")),
    };
    let parts: Vec<&str> = mapping.split(':').collect();
    let (address, host, container) = match parts[..] {
        [container] => (None, "", container),
        [host, container] => (None, host, container),
        [address, host, container] if address.parse::<Ipv4Addr>().is_ok() => {
            (Some(address), host, container)
        }
        _ => return Err(invalid()),
    };
    let (first, last) = port_range(container).ok_or_else(invalid)?;
    let host = match host {
        "" | "0" => None,
        range => Some(port_range(range).ok_or_else(invalid)?),
    };
    if u32::from(last - first) >= bounds::PORTS_MAX {
        return Err(format!("`{text}` has more than {} ports", bounds::PORTS_MAX));
    }
    if first < last && host.is_some_and(|(from, to)| to - from != last - first) {
        return Err(format!("the two port ranges in `{text}` must have the same length"));
    }
    let request = |port: u16| {
        let mut request = PortRequest::default();
        request.port = port;
        request.protocol = protocol;
        request.host_address = address.map(str::to_owned);
        request.host_port = host.map(|(from, _)| from + (port - first));
        request.host_port_last =
            host.filter(|(from, to)| first == last && from < to).map(|it| it.1);
        request
    };
    Ok(Ports((first..=last).map(request).collect()))
}

fn port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some((first, last))
}

pub fn parse_restart(text: &str) -> Result<RestartRequest, String> {
    let invalid = || {
        format!(
            "`{text}` is not a restart policy; use no, always, unless-stopped, on-failure or \
             on-failure:COUNT"
        )
    };
    let mut restart = RestartRequest::default();
    match text.strip_prefix("on-failure:") {
        Some(count) => {
            let count: u32 = count.parse().map_err(|_| invalid())?;
            restart.policy = RestartKind::OnFailure;
            // As in Docker, 0 means no limit.
            restart.max_retries = (count > 0).then_some(count);
        }
        None => restart.policy = berth_cli_base::units::parse_word(text).map_err(|_| invalid())?,
    }
    Ok(restart)
}

/// Parses a duration into milliseconds. A bare number is seconds.
pub fn parse_milliseconds(text: &str) -> Result<u64, String> {
    let duration = berth_model::notation::duration(text, Duration::from_secs(1));
    let milliseconds = duration.and_then(|duration| u64::try_from(duration.as_millis()).ok());
    milliseconds.ok_or_else(|| format!("`{text}` is not a duration; write it as 500ms, 30s or 2m"))
}

/// Gives a bare `NAME` the value that it has in this process's environment, if any.
pub fn inherit_variable(variable: String) -> String {
    let value = (!variable.contains('=')).then(|| std::env::var(&variable).ok()).flatten();
    match value {
        Some(value) => format!("{variable}={value}"),
        None => variable,
    }
}

/// Splits the positional arguments into the first and a command, which may start with `--`.
pub fn split_command(words: Vec<String>) -> (String, Vec<String>) {
    let mut words = words.into_iter().peekable();
    let first = words.next().unwrap_or_default();
    words.next_if(|word| word == "--");
    (first, words.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mount_source_selects_named_volume_files_or_anonymous_volume() {
        for (text, expected) in [
            ("/d", json!({"path": "/d"})),
            ("data:/d", json!({"path": "/d", "source": "data"})),
            ("data:/d:ro", json!({"path": "/d", "source": "data", "read_only": true})),
            ("data:/d:rw,nocopy", json!({"path": "/d", "source": "data", "no_copy": true})),
            ("/src:/d", json!({"path": "/d", "source": "/src", "kind": "files"})),
        ] {
            assert_eq!(json!(parse_mount(text).unwrap()), expected, "{text}");
        }
    }

    #[test]
    fn invalid_mount_is_refused_with_reason() {
        for (text, reason) in [
            ("data", "not an absolute path"),
            ("/d:ro", "not an absolute path"),
            (":/d", "not a mount"),
            ("a:/b:ro:c", "not a mount"),
            ("./src:/d", "berth files push"),
            ("data:/d:z", "`z` is not a mount option"),
        ] {
            assert!(parse_mount(text).unwrap_err().contains(reason), "{text}");
        }
    }

    #[test]
    fn port_mappings_accept_address_protocol_and_ranges() {
        for (text, expected) in [
            ("80", json!([{"port": 80}])),
            ("0:80", json!([{"port": 80}])),
            ("5353:53/udp", json!([{"port": 53, "host_port": 5353, "protocol": "udp"}])),
            ("127.0.0.1::80", json!([{"port": 80, "host_address": "127.0.0.1"}])),
            ("90-99:80", json!([{"port": 80, "host_port": 90, "host_port_last": 99}])),
            ("90-91:80-81", json!([{"port": 80, "host_port": 90}, {"port": 81, "host_port": 91}])),
        ] {
            assert_eq!(json!(parse_ports(text).unwrap().0), expected, "{text}");
        }
    }

    #[test]
    fn invalid_port_mapping_is_refused_with_reason() {
        for (text, reason) in [
            ("", "not a port mapping"),
            ("0", "not a port mapping"),
            ("65536:80", "not a port mapping"),
            ("81-80", "not a port mapping"),
            ("[::1]:80:80", "IPv4"),
            ("80/sctp", "use tcp or udp"),
            ("90:80-81", "same length"),
            ("1-257", "more than 256"),
        ] {
            assert!(parse_ports(text).unwrap_err().contains(reason), "{text}");
        }
    }

    #[test]
    fn restart_count_is_accepted_only_with_on_failure() {
        let parse = |text: &str| parse_restart(text).map(|it| (it.policy, it.max_retries)).ok();
        assert_eq!(parse("no"), Some((RestartKind::No, None)));
        assert_eq!(parse("unless-stopped"), Some((RestartKind::UnlessStopped, None)));
        assert_eq!(parse("on-failure:3"), Some((RestartKind::OnFailure, Some(3))));
        assert_eq!(parse("on-failure:0"), Some((RestartKind::OnFailure, None)));
        for text in ["", "sometimes", "always:3", "on-failure:", "on-failure:-1"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
