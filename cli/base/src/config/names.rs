//! Resolves host names that are given in place of addresses. They are resolved once, when a process
//! or a command starts.

use super::Role;
use crate::names::all;
use config::{Value, ValueKind};

pub use crate::names::{address, ip};

/// Replaces the host names in a configuration with addresses.
pub(super) fn resolve(role: Role, root: &mut Value) -> Result<(), String> {
    let keys: &[&str] = match role {
        Role::Scheduler => &[
            "raft.listen",
            "raft.peers",
            "nodes.listen",
            "nodes.advertise",
            "api.listen",
            "docker.listen",
        ],
        Role::Node => &["stream_listen", "stream_advertise", "metrics_listen", "schedulers"],
        Role::Switch => &["tunnel"],
        Role::Keeper => &[],
    };
    for key in keys {
        let Some(value) = find(root, key) else { continue };
        // A node learns the addresses of all schedulers from any one scheduler, so one unresolvable
        // name in `schedulers` must not prevent the node from starting.
        replace(value, *key == "schedulers").map_err(|reason| format!("{key}: {reason}"))?;
    }
    if let Some(Value { kind: ValueKind::Array(items), .. }) = find(root, "closed") {
        let expand = |item: Value| {
            let ValueKind::String(text) = &item.kind else { return Ok(vec![item]) };
            if text.contains('/') {
                return Ok(vec![item]);
            }
            Ok(all(text)?.iter().map(|ip| ip.to_string().into()).collect())
        };
        let expanded: Result<Vec<Vec<Value>>, String> = items.drain(..).map(expand).collect();
        *items = expanded.map_err(|reason| format!("closed: {reason}"))?.concat();
    }
    Ok(())
}

fn find<'a>(root: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    key.split('.').try_fold(root, |value, name| {
        let ValueKind::Table(table) = &mut value.kind else { return None };
        table.get_mut(name)
    })
}

/// Resolves one address, or a table of addresses. With `one_is_enough`, drops unresolvable names
/// from the table unless that leaves the table empty.
fn replace(value: &mut Value, one_is_enough: bool) -> Result<(), String> {
    if let ValueKind::String(text) = &mut value.kind {
        *text = address(text)?.to_string();
    }
    let ValueKind::Table(table) = &mut value.kind else { return Ok(()) };
    let mut unknown = Vec::new();
    table.retain(|_, value| {
        let is_named = |text: &str| text.contains(':') && text.starts_with(char::is_alphabetic);
        let is_malformed = matches!(&value.kind, ValueKind::String(text) if !is_named(text));
        replace(value, false).map_err(|reason| unknown.push((is_malformed, reason))).is_ok()
    });
    for (is_malformed, reason) in unknown {
        if is_malformed || !one_is_enough || table.is_empty() {
            return Err(reason);
        }
        crate::progress::line(&format!("warning: skipping a scheduler: {reason}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_address_is_rejected_without_dns_lookup() {
        for text in ["10.1:80", "192.0.2.256:80", "localhost", "localhost:http", ":80"] {
            assert!(address(text).is_err(), "{text}");
        }
        assert_eq!(address("[::1]:80").unwrap().to_string(), "[::1]:80");
    }
}
