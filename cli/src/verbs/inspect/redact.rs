//! Removes secrets from the contents of a support bundle.
//!
//! Text from users and configuration files is kept only where it is known to be harmless, so a new
//! configuration key is redacted until it is listed here.

use serde_json::Value;

const REDACTED: &str = "<redacted>";

/// Configuration keys that need no redaction: their strings, at any depth, are addresses, paths,
/// names or enum values.
const HARMLESS_KEYS: &[&str] = &[
    "accelerator",
    "advertise",
    "api",
    "assets_directory",
    "authority",
    "cgroup_parent",
    "cluster",
    "clusters",
    "data",
    "datastores",
    "directory",
    "docker",
    "domain",
    "guest_egress",
    "host_id",
    "host_name",
    "hypervisor",
    "listen",
    "metrics_listen",
    "mkfs",
    "name",
    "network_driver",
    "networks",
    "nodes",
    "qemu",
    "qemu_img",
    "qemu_storage_daemon",
    "raft",
    "run_directory",
    "schedulers",
    "state_directory",
    "stream_advertise",
    "stream_listen",
    "tls",
    "tunnel",
    "watchdog",
];

/// Log marker for a failed fence command. The rest of the line is that command's output, which may
/// contain passwords.
const FENCE_FAILURE: &str = "the fence command failed";

/// Minimum length of a secret that is removed from logs. Shorter strings would too often match by
/// chance.
const SECRET_LENGTH_MIN: usize = 6;

/// Redacts API objects in JSON: replaces the command lines of container VMs, and the values of
/// labels whose names do not start with `berth.`.
pub fn objects(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(objects),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    ("command" | "entrypoint" | "values", value) => *value = REDACTED.into(),
                    ("labels", Value::Object(labels)) => {
                        let foreign =
                            labels.iter_mut().filter(|(name, _)| !name.starts_with("berth."));
                        foreign.for_each(|(_, value)| *value = REDACTED.into());
                    }
                    (_, value) => objects(value),
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Redacts a configuration, and adds the removed strings to `secrets`.
pub fn configuration(value: &mut toml::Value, secrets: &mut Vec<String>) {
    match value {
        toml::Value::Table(table) => {
            let others = table.iter_mut().filter(|(key, _)| !HARMLESS_KEYS.contains(&key.as_str()));
            for (key, value) in others {
                // Redact host label values in the configuration, but do not add them to `secrets`:
                // they are ordinary words, and every occurrence in the logs would be redacted too.
                let mut ignored = Vec::new();
                configuration(value, if key == "labels" { &mut ignored } else { secrets });
            }
        }
        toml::Value::Array(items) => items.iter_mut().for_each(|item| configuration(item, secrets)),
        toml::Value::String(text) => {
            let removed = std::mem::replace(text, REDACTED.to_owned());
            secrets.extend((removed.len() >= SECRET_LENGTH_MIN).then_some(removed));
        }
        toml::Value::Integer(_)
        | toml::Value::Float(_)
        | toml::Value::Boolean(_)
        | toml::Value::Datetime(_) => {}
    }
}

/// Returns `text` without `secrets`, berth's tokens, and the credentials and query strings of URLs.
pub fn text(text: &str, secrets: &[String]) -> String {
    let mut secrets: Vec<&String> = secrets.iter().collect();
    // Replace the longest secrets first, because a secret may contain a shorter secret.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let lines = text.split_inclusive('\n').map(|line| match line.split_once(FENCE_FAILURE) {
        Some((start, _)) => format!("{start}{FENCE_FAILURE} {REDACTED}\n"),
        None => line.to_owned(),
    });
    let text = secrets
        .iter()
        .fold(lines.collect::<String>(), |text, secret| text.replace(*secret, REDACTED));
    let is_end = |c: char| c.is_whitespace() || c == '"';
    let words = text.split_inclusive(is_end).map(|piece| {
        let (word, end) = piece.split_at(piece.trim_end_matches(is_end).len());
        without_credentials(word) + end
    });
    words.collect()
}

fn without_credentials(word: &str) -> String {
    let has_token = word.contains("BERTH-1-")
        || word.match_indices("berth-").any(|(at, _)| {
            let token = word.get(at..at + "berth-".len() + 32 + 1 + 64);
            token.is_some_and(|token| token.parse::<berth_model::Credential>().is_ok())
        });
    match word.split_once("://") {
        _ if has_token => REDACTED.to_owned(),
        Some((scheme, rest)) => match rest.rsplit_once('@').unwrap_or(("", rest)) {
            // A `?` before the `@` makes the URL ambiguous: either the query contains the `@` or
            // the password contains the `?`. Redact everything after the scheme.
            (before, _) if before.contains('?') => format!("{scheme}://{REDACTED}"),
            (_, after) => format!("{scheme}://{}", after.split('?').next().unwrap_or_default()),
        },
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_urls_and_fence_output_are_redacted_but_labels_are_not() {
        let file = "network_driver = 'switch'\nlabels = { room = 'server' }";
        let mut secrets = Vec::new();
        configuration(&mut toml::from_str(file).unwrap(), &mut secrets);
        let log = "switch server https://me:pa?ss@h https://h?key=a@b\n\
                   ERROR the fence command failed error=['-P', 'hunter22']\nnext";
        assert_eq!(
            text(log, &secrets),
            "switch server https://<redacted> https://<redacted>\n\
             ERROR the fence command failed <redacted>\nnext"
        );
    }

    #[test]
    fn config_secrets_are_redacted_from_config_and_logs() {
        let file = "host_name = 'h1'\nspares = 2\n[fence.h1]\ncommand = ['ipmitool', '-P', 'hunter22']\n\
                    [[backup_stores]]\nname = 'vault'\noptions = { secret_access_key = 'wJalrXUtn' }\n";
        let (mut value, mut secrets) = (toml::from_str(file).unwrap(), Vec::new());
        configuration(&mut value, &mut secrets);
        let token = berth_model::Credential::random(&mut rand::rng()).reveal();
        let log = format!(
            "bad password hunter22; key=wJalrXUtn token={token} url=\"https://me:pw9@s3.test/b?Signature=abc\" ok"
        );
        let all = toml::to_string(&value).unwrap() + &text(&log, &secrets);
        for secret in ["hunter22", "wJalrXUtn", &token[40..], "pw9", "Signature"] {
            assert!(!all.contains(secret), "{secret}: {all}");
        }
        for preserved in ["host_name = \"h1\"", "spares = 2", "vault", "\"https://s3.test/b\" ok"] {
            assert!(all.contains(preserved), "{preserved}: {all}");
        }
    }
}
