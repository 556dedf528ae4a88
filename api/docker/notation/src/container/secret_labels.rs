//! Parses the labels `berth.secrets` and `berth.configs`, with which an ordinary container mounts
//! secrets and configs. Each is a comma-separated list of `NAME[:PATH[:UID:GID[:MODE]]]`.

use crate::Invalid;
use berth_model::secret::SecretKind;

/// Docker's default mode of the file.
const MODE: u32 = 0o444;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    /// The absolute path of the file.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

pub fn parse(kind: SecretKind, label: &str) -> Result<Vec<Entry>, Invalid> {
    let texts = label.split(',').map(str::trim).filter(|text| !text.is_empty());
    let invalid = |text: &str| {
        Invalid::bad(format!(
            "invalid entry {text:?} in the label {}: use NAME[:PATH[:UID:GID[:MODE]]], with \
             numeric IDs and an octal mode up to 0777",
            kind.mount_label()
        ))
    };
    texts.map(|text| entry(kind, text).ok_or_else(|| invalid(text))).collect()
}

fn entry(kind: SecretKind, text: &str) -> Option<Entry> {
    let parts: Vec<&str> = text.split(':').collect();
    let (name, path, uid, gid, mode) = match parts[..] {
        [name] => (name, "", "0", "0", None),
        [name, path] => (name, path, "0", "0", None),
        [name, path, uid, gid] => (name, path, uid, gid, None),
        [name, path, uid, gid, mode] => (name, path, uid, gid, Some(mode)),
        _ => return None,
    };
    let mode = mode.map_or(Ok(MODE), |mode| u32::from_str_radix(mode, 8)).ok()?;
    let path = if path.is_empty() { name } else { path };
    let directory = match kind {
        _ if path.starts_with('/') => "",
        SecretKind::Secret => "/run/secrets/",
        SecretKind::Config => "/",
    };
    let (path, uid, gid) = (format!("{directory}{path}"), uid.parse().ok()?, gid.parse().ok()?);
    (!name.is_empty() && mode <= 0o777).then(|| Entry {
        name: name.to_owned(),
        path,
        uid,
        gid,
        mode,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(kind: SecretKind, label: &str) -> Vec<String> {
        let show =
            |it: Entry| format!("{} {} {}:{} {:o}", it.name, it.path, it.uid, it.gid, it.mode);
        parse(kind, label).unwrap().into_iter().map(show).collect()
    }

    #[test]
    fn omitted_parts_take_docker_defaults() {
        assert_eq!(
            check(SecretKind::Secret, "a, b:key,c::7:8:0400,"),
            ["a /run/secrets/a 0:0 444", "b /run/secrets/key 0:0 444", "c /run/secrets/c 7:8 400"]
        );
        assert_eq!(
            check(SecretKind::Config, "a,b:/etc/b:1:2"),
            ["a /a 0:0 444", "b /etc/b 1:2 444"]
        );
    }

    #[test]
    fn malformed_entries_are_refused() {
        for label in [":/p", "a:/p:1", "a:/p:root:0", "a:/p:0:0:9", "a:/p:0:0:4755", "a:b:0:0:0:0"]
        {
            assert!(parse(SecretKind::Secret, label).is_err(), "{label}");
        }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_secret_labels_do_not_panic() {
        berth_fuzz::Fuzz::new([b"a,b:/etc/b:1:2:0400".to_vec()])
            .with_words(&[":", ",", "/"])
            .run(|input| parse(SecretKind::Secret, &String::from_utf8_lossy(input)));
    }
}
