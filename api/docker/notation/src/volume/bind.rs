//! The options `o=bind` and `device` of Docker's `local` driver, which make a volume a name for a
//! directory. In berth, that directory is among the pushed files.

use super::mounts::clean;
use crate::{Invalid, POD_ADVICE};
use berth_model::files::is_valid_path;
use std::collections::BTreeMap;

const OPTIONS: [&str; 3] = ["type", "o", "device"];

/// The directory that a volume names.
#[derive(Debug, PartialEq, Eq)]
pub struct BoundDirectory {
    pub source: String,
    pub read_only: bool,
}

/// Returns the directory of a volume whose options have passed [`read`].
pub fn of(options: &BTreeMap<String, String>) -> Option<BoundDirectory> {
    read(&berth_model::volume_creation::effective_options(options)).ok().flatten()
}

/// Returns `None` if the options include none of the `local` driver's.
pub fn read(options: &BTreeMap<String, String>) -> Result<Option<BoundDirectory>, Invalid> {
    if !options.keys().any(|name| OPTIONS.contains(&name.as_str())) {
        return Ok(None);
    }
    let flags: Vec<&str> = options.get("o").map_or("", String::as_str).split(',').collect();
    if !flags.iter().any(|flag| matches!(*flag, "bind" | "rbind")) {
        return Err(Invalid::bad(format!(
            "the volume options type, o and device are supported only with o=bind; use --tmpfs, use \
             an NFS volume store with the option VolumeStore, or {POD_ADVICE}"
        )));
    }
    if let Some(other) = options.keys().find(|name| !OPTIONS.contains(&name.as_str())) {
        return Err(Invalid::bad(format!(
            "a volume with o=bind cannot have the option \"{other}\""
        )));
    }
    let is_known = |flag: &&&str| matches!(**flag, "bind" | "rbind" | "ro" | "rw" | "defaults");
    if let Some(flag) = flags.iter().find(|flag| !is_known(flag)) {
        return Err(Invalid::bad(format!(
            "the mount option \"{flag}\" is not supported with o=bind; leave it out, or {POD_ADVICE}"
        )));
    }
    let device = options.get("device").filter(|device| device.starts_with('/'));
    let source = device.map(|device| clean(device)).filter(|source| is_valid_path(source));
    let source = source.ok_or_else(|| {
        Invalid::bad(
            "a volume with o=bind needs the option device, with the absolute path of a directory",
        )
    })?;
    Ok(Some(BoundDirectory { source, read_only: flags.contains(&"ro") }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Option<BoundDirectory>, Invalid> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        read(&pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn only_a_bind_of_an_absolute_path_is_accepted() {
        let expected = BoundDirectory { source: "/p/data".to_owned(), read_only: true };
        assert_eq!(check("type=none o=bind,ro device=/p//data/"), Ok(Some(expected)));
        assert_eq!(check("Capacity=1GB"), Ok(None));
        for text in [
            "type=nfs o=addr=192.0.2.1 device=:/srv",
            "o=bind",
            "o=bind device=data",
            "o=bind device=/",
            "o=bind,noexec device=/p",
            "o=bind device=/p Shared=true",
        ] {
            assert!(check(text).is_err(), "{text}");
        }
    }
}
