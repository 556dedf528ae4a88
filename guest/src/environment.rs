//! The process's environment: the variables of the spec, with Docker's defaults for missing ones.

pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns `NAME=value` entries in Docker's order. A spec entry without `=` unsets the variable.
pub fn environment(spec: &[String], hostname: &str, terminal: bool, home: &str) -> Vec<String> {
    let mut entries = vec![format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={hostname}")];
    if terminal {
        entries.push("TERM=xterm".to_string());
    }
    for entry in spec {
        let name = name(entry);
        if !entry.contains('=') {
            entries.retain(|known| self::name(known) != name);
        } else if let Some(known) = entries.iter_mut().find(|known| self::name(known) == name) {
            known.clone_from(entry);
        } else {
            entries.push(entry.clone());
        }
    }
    if value(&entries, "HOME").is_none() {
        entries.push(format!("HOME={home}"));
    }
    entries
}

/// Returns the value of a variable, if it is set.
pub fn value<'a>(entries: &'a [String], variable: &str) -> Option<&'a str> {
    entries.iter().find_map(|entry| entry.strip_prefix(variable)?.strip_prefix('='))
}

fn name(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(spec: &[&str], terminal: bool, expected: &[&str]) {
        let spec: Vec<String> = spec.iter().map(ToString::to_string).collect();
        assert_eq!(environment(&spec, "box", terminal, "/root"), expected);
    }

    #[test]
    fn defaults_fill_in_missing_variables() {
        let path = format!("PATH={DEFAULT_PATH}");
        check(&[], false, &[&path, "HOSTNAME=box", "HOME=/root"]);
        check(&["A=b"], true, &[&path, "HOSTNAME=box", "TERM=xterm", "A=b", "HOME=/root"]);
    }

    #[test]
    fn spec_overrides_in_place_and_unsets_variables() {
        check(
            &["PATH=/x", "HOME=/y", "HOSTNAME", "A=1", "A=2="],
            false,
            &["PATH=/x", "HOME=/y", "A=2="],
        );
    }
}
