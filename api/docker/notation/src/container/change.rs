//! `--change` of `docker commit` and `docker import`: applies Dockerfile instructions that need no
//! build to an image's config. `expansion` splits their arguments.

use super::expansion::{expand, pairs, words};
use crate::{Invalid, time};
use serde_json::{Map, Value, json};

const KNOWN: &str = "CMD, ENTRYPOINT, ENV, EXPOSE, HEALTHCHECK, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME and WORKDIR";
/// Minimum duration of a health check setting, in nanoseconds.
const HEALTH_MIN: u64 = 1_000_000;

/// Applies Dockerfile instructions in order to `config`, the `config` object of an image's
/// document.
pub fn apply(config: &mut Map<String, Value>, changes: &[String]) -> Result<(), Invalid> {
    let mut has_cmd = false;
    instructions(changes).iter().try_for_each(|one| apply_one(config, one, &mut has_cmd))
}

/// Splits changes into instructions as in a Dockerfile: one per line, with a trailing backslash
/// continuing the line. Skips blank lines and comments.
fn instructions(changes: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    let mut continued = String::new();
    for line in changes.iter().flat_map(|change| change.lines()).map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        if let Some(part) = line.strip_suffix('\\') {
            continued.push_str(part);
        } else {
            found.push(std::mem::take(&mut continued) + line);
        }
    }
    if !continued.is_empty() {
        found.push(continued);
    }
    found
}

/// Applies one instruction. `has_cmd` records whether an earlier instruction was `CMD`.
fn apply_one(
    config: &mut Map<String, Value>,
    instruction: &str,
    has_cmd: &mut bool,
) -> Result<(), Invalid> {
    let text = instruction.trim();
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let rest = rest.trim();
    let word = word.to_ascii_uppercase();
    if rest.is_empty() {
        return Err(Invalid::bad(format!("{word} requires at least one argument: {text:?}")));
    }
    // Variable expansion uses the environment from before this Dockerfile instruction, so one `ENV`
    // that sets several variables does not see its own new values.
    let environment = config.get("Env").and_then(Value::as_array).cloned().unwrap_or_default();
    let expand = |text: &str| expand(text, &environment);
    match word.as_str() {
        "CMD" => {
            *has_cmd = true;
            let command = command(config, rest);
            set(config, "Cmd", command);
        }
        "ENTRYPOINT" => {
            let command = command(config, rest);
            set(config, "Entrypoint", command);
            if !*has_cmd {
                // `ENTRYPOINT` without an earlier `CMD` drops the base image's command, which was
                // meant for the base image's entrypoint.
                config.remove("Cmd");
            }
        }
        "ENV" => {
            for (name, value) in pairs(rest, &environment)? {
                let env = list(config, "Env");
                let start = format!("{name}=");
                let is_old = |one: &Value| one.as_str().is_some_and(|one| one.starts_with(&start));
                let new = json!(format!("{name}={value}"));
                match env.iter().position(is_old) {
                    Some(index) => env[index] = new,
                    None => env.push(new),
                }
            }
        }
        "EXPOSE" => {
            for word in words(rest) {
                for port in expand(&word)?.split_whitespace() {
                    let ports = ports(port)?.map(|port| (port, json!({})));
                    map(config, "ExposedPorts").extend(ports);
                }
            }
        }
        "LABEL" => {
            for (name, value) in pairs(rest, &environment)? {
                map(config, "Labels").insert(name, json!(value));
            }
        }
        "ONBUILD" => list(config, "OnBuild").push(json!(rest)),
        "STOPSIGNAL" => set(config, "StopSignal", json!(expand(rest)?)),
        "USER" => set(config, "User", json!(expand(rest)?)),
        "VOLUME" => {
            let paths = serde_json::from_str::<Vec<String>>(rest).unwrap_or_else(|_| words(rest));
            for path in paths {
                map(config, "Volumes").insert(expand(&path)?, json!({}));
            }
        }
        "WORKDIR" => {
            let directory = expand(rest)?;
            let before = config.get("WorkingDir").and_then(Value::as_str).unwrap_or_default();
            let path = if directory.starts_with('/') {
                directory
            } else {
                format!("{}/{directory}", before.trim_end_matches('/'))
            };
            set(config, "WorkingDir", json!(path));
        }
        "HEALTHCHECK" => {
            let check = health_check(rest)?;
            set(config, "Healthcheck", check);
        }
        _ => {
            let word = word.to_ascii_lowercase();
            return Err(Invalid::bad(format!(
                "{word} is not a valid change command; valid commands: \
                 {KNOWN}"
            )));
        }
    }
    Ok(())
}

/// Expands an `EXPOSE` argument such as `80`, `53/udp` or `8000-8010` into `port/protocol` entries.
fn ports(text: &str) -> Result<impl Iterator<Item = String>, Invalid> {
    let invalid = || Invalid::bad(format!("invalid containerPort: {text}"));
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err(Invalid::bad(format!("invalid proto: {text}; use tcp, udp or sctp")));
    }
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let [first, last] = [first, last].map(|port| port.parse::<u16>().map_err(|_| invalid()));
    let (first, last) = (first?, last?);
    if first > last {
        return Err(invalid());
    }
    Ok((first..=last).map(move |port| format!("{port}/{protocol}")))
}

/// Parses the arguments of `HEALTHCHECK`, such as `NONE` or `--interval=30s CMD curl localhost`.
fn health_check(text: &str) -> Result<Value, Invalid> {
    let mut check = Map::new();
    let mut rest = text;
    while let Some(flagged) = rest.strip_prefix("--") {
        let (flag, more) = flagged.split_once(char::is_whitespace).unwrap_or((flagged, ""));
        let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
        let (member, number) = match name {
            "interval" => ("Interval", duration(flag, value)?),
            "timeout" => ("Timeout", duration(flag, value)?),
            "start-period" => ("StartPeriod", duration(flag, value)?),
            "start-interval" => ("StartInterval", duration(flag, value)?),
            "retries" => {
                let invalid = |_| Invalid::bad(format!("HEALTHCHECK --{flag}: expected a number"));
                ("Retries", value.parse::<u32>().map_err(invalid)?.into())
            }
            _ => return Err(Invalid::bad(format!("HEALTHCHECK has no flag --{name}"))),
        };
        check.insert(member.to_owned(), json!(number));
        rest = more.trim_start();
    }
    let test = match rest.split_once(char::is_whitespace) {
        None if rest.eq_ignore_ascii_case("none") && check.is_empty() => json!(["NONE"]),
        Some((kind, line)) if kind.eq_ignore_ascii_case("cmd") => {
            match serde_json::from_str::<Vec<String>>(line.trim()) {
                Ok(words) => json!([vec!["CMD".to_owned()], words].concat()),
                Err(_) => json!(["CMD-SHELL", line.trim()]),
            }
        }
        Some(_) | None => {
            let reason = "HEALTHCHECK takes `NONE`, or flags, `CMD` and a command";
            return Err(Invalid::bad(reason));
        }
    };
    check.insert("Test".to_owned(), test);
    Ok(Value::Object(check))
}

/// Parses a duration into nanoseconds. `0s` means unset.
fn duration(flag: &str, text: &str) -> Result<u64, Invalid> {
    // Reject a duration that exceeds `i64` nanoseconds, because image configs store durations as
    // signed 64-bit integers.
    match time::duration_ns(text).filter(|span| i64::try_from(*span).is_ok()) {
        Some(span) if span == 0 || span >= HEALTH_MIN => Ok(span),
        Some(_) => Err(Invalid::bad(format!("HEALTHCHECK --{flag}: cannot be less than 1ms"))),
        None => Err(Invalid::bad(format!("HEALTHCHECK --{flag}: expected a duration such as 30s"))),
    }
}

fn set(config: &mut Map<String, Value>, name: &str, value: Value) {
    config.insert(name.to_owned(), value);
}

fn list<'a>(config: &'a mut Map<String, Value>, name: &str) -> &'a mut Vec<Value> {
    let value = config.entry(name).or_insert_with(|| json!([]));
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("the value was just set to an array")
}

fn map<'a>(config: &'a mut Map<String, Value>, name: &str) -> &'a mut Map<String, Value> {
    let value = config.entry(name).or_insert_with(|| json!({}));
    if !value.is_object() {
        *value = json!({});
    }
    value.as_object_mut().expect("the value was just set to an object")
}

/// Parses a command in exec form (a JSON array) or in shell form, which runs in the image's shell.
fn command(config: &Map<String, Value>, text: &str) -> Value {
    if let Ok(words) = serde_json::from_str::<Vec<String>>(text) {
        return json!(words);
    }
    let shell = config.get("Shell").and_then(Value::as_array).filter(|shell| !shell.is_empty());
    let mut words = shell.cloned().unwrap_or_else(|| vec![json!("/bin/sh"), json!("-c")]);
    words.push(json!(text));
    Value::Array(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(before: Value, changes: &[&str]) -> String {
        let mut config = before.as_object().cloned().unwrap();
        let changes: Vec<String> = changes.iter().map(|change| (*change).to_owned()).collect();
        match apply(&mut config, &changes) {
            Ok(()) => Value::Object(config).to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn dockerfile_instructions_update_image_config() {
        assert_eq!(check(json!({}), &["CMD [\"a\", \"b\"]"]), r#"{"Cmd":["a","b"]}"#);
        assert_eq!(check(json!({}), &["cmd a b"]), r#"{"Cmd":["/bin/sh","-c","a b"]}"#);
        assert_eq!(
            check(json!({"Env": ["A=1", "B=2"]}), &["ENV A=3 C=\"x y\"", "ENV D the rest"]),
            r#"{"Env":["A=3","B=2","C=x y","D=the rest"]}"#
        );
        assert_eq!(
            check(json!({"ExposedPorts": null}), &["EXPOSE 80"]),
            r#"{"ExposedPorts":{"80/tcp":{}}}"#
        );
        assert_eq!(check(json!({"WorkingDir": "/a"}), &["WORKDIR b"]), r#"{"WorkingDir":"/a/b"}"#);
        assert_eq!(
            check(json!({"Cmd": ["x"]}), &["ENTRYPOINT [\"e\"]"]),
            r#"{"Entrypoint":["e"]}"#
        );
        assert_eq!(check(json!({}), &["VOLUME /a /b"]), r#"{"Volumes":{"/a":{},"/b":{}}}"#);
    }

    #[test]
    fn one_change_option_may_hold_several_dockerfile_instructions() {
        let both = r#"{"Cmd":["/bin/sh","-c","/bin/bar"],"ExposedPorts":{"9090/tcp":{}}}"#;
        assert_eq!(check(json!({}), &["CMD /bin/bar\nEXPOSE 9090"]), both);
        let long = "# for later\n\nENV A=1\\\n  # and\n  B=2\nUSER app";
        assert_eq!(check(json!({}), &[long]), r#"{"Env":["A=1","B=2"],"User":"app"}"#);
    }

    #[test]
    fn entrypoint_instruction_clears_only_cmd_inherited_from_image() {
        let both = r#"{"Cmd":["a"],"Entrypoint":["e"]}"#;
        let [command, entrypoint] = ["CMD [\"a\"]", "ENTRYPOINT [\"e\"]"];
        assert_eq!(check(json!({"Cmd": ["x"]}), &[command, entrypoint]), both);
        assert_eq!(check(json!({"Cmd": ["x"]}), &[entrypoint, command]), both);
        let config = check(json!({"Shell": ["b"]}), &["CMD c"]);
        assert_eq!(config, r#"{"Cmd":["b","c"],"Shell":["b"]}"#);
    }

    #[test]
    fn expansion_uses_environment_from_before_instruction() {
        let before = json!({"Env": ["PATH=/bin", "A=1"]});
        assert_eq!(
            check(before.clone(), &["ENV PATH=$PATH:/opt/bin A=2 B=$A", "WORKDIR /${B}/$A"]),
            r#"{"Env":["PATH=/bin:/opt/bin","A=2","B=1"],"WorkingDir":"/1/2"}"#
        );
        let doubled = ["ENV A=$A$A$A$A"; 20];
        assert!(check(before, &doubled).contains("longer than"));
    }

    #[test]
    fn port_ranges_and_health_check_flags_are_parsed() {
        assert_eq!(
            check(json!({}), &["EXPOSE 8000-8001/udp 80"]),
            r#"{"ExposedPorts":{"80/tcp":{},"8000/udp":{},"8001/udp":{}}}"#
        );
        assert_eq!(
            check(json!({}), &["HEALTHCHECK --interval=1m30s --retries=2 CMD true"]),
            r#"{"Healthcheck":{"Interval":90000000000,"Retries":2,"Test":["CMD-SHELL","true"]}}"#
        );
        for invalid in ["--interval=5 CMD a", "--timeout=5us CMD a", "--a=1 CMD a", "--retries=1"] {
            let refused = check(json!({}), &[&format!("HEALTHCHECK {invalid}")]);
            assert!(refused.starts_with("HEALTHCHECK "), "{refused}");
        }
    }

    #[test]
    fn build_instructions_and_invalid_arguments_are_refused() {
        assert!(check(json!({}), &["RUN true"]).starts_with("run is not a valid change command"));
        assert!(check(json!({}), &["USER"]).starts_with("USER requires"));
        assert!(check(json!({}), &["EXPOSE http"]).contains("invalid containerPort"));
        assert!(check(json!({}), &["EXPOSE 9-8"]).contains("invalid containerPort"));
        assert!(check(json!({}), &["EXPOSE 80/http"]).contains("invalid proto"));
        assert!(check(json!({}), &["LABEL a=\"b"]).contains("unterminated quote"));
    }
}
