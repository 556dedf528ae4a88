//! Parses and prints NFS exports: `nfs://192.0.2.5/path?uid=1000&gid=1000&vers=4.1`.
//!
//! Host names are not resolved. Guests need an address, and a retried request must have the same
//! meaning.

use berth_model::volume::NfsExport;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Characters that are percent-encoded in an export path because they are special in a URL.
const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'?').add(b'#');

pub fn parse(text: &str) -> Result<NfsExport, String> {
    let (location, options) = text.split_once('?').unwrap_or((text, ""));
    let location = location.strip_prefix("nfs://").and_then(|location| location.split_once('/'));
    let (server, path) = location.ok_or("use the form nfs://192.0.2.5/path")?;
    let address = server.parse::<Ipv4Addr>();
    let server = address.map_err(|_| format!("`{server}` is not an IPv4 address"))?;
    let path = percent_decode_str(path).decode_utf8().map_err(|_| "the path is not UTF-8")?;
    if path.contains(char::is_control) {
        return Err("the path contains control characters".to_owned());
    }
    let mut option_values = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(options.as_bytes()) {
        if option_values.insert(name.clone(), value).is_some() {
            return Err(format!("`{name}` is given twice"));
        }
    }
    let mut owner = |name: &str| {
        let number = option_values.remove(name).map_or(Ok(0), |value| value.parse::<u32>());
        number.map_err(|_| format!("`{name}` is not a number"))
    };
    let (uid, gid) = (owner("uid")?, owner("gid")?);
    let minor = match option_values.remove("vers").as_deref() {
        None | Some("4.2") => 2,
        Some("4.1") => 1,
        Some("4.0") => 0,
        Some(other) => return Err(format!("`vers={other}` is not supported; use 4.0, 4.1 or 4.2")),
    };
    if let Some((name, _)) = option_values.pop_first() {
        return Err(format!("unknown option `{name}`; expected uid, gid or vers"));
    }
    Ok(NfsExport { server, path: format!("/{}", path.trim_end_matches('/')), uid, gid, minor })
}

/// Formats an export as a URL with every option. Inverse of [`parse`].
pub fn to_url(export: &NfsExport) -> String {
    let NfsExport { server, path, uid, gid, minor } = export;
    let path = utf8_percent_encode(path, RESERVED);
    format!("nfs://{server}{path}?uid={uid}&gid={gid}&vers=4.{minor}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_fuzz::Fuzz;

    #[test]
    fn export_url_is_parsed_with_options() {
        let server = "192.0.2.5".parse().unwrap();
        let plain = NfsExport { server, path: "/srv/a b".to_owned(), uid: 0, gid: 0, minor: 2 };
        assert_eq!(parse("nfs://192.0.2.5/srv/a%20b/").unwrap(), plain);
        let owned = NfsExport { uid: 1000, gid: 100, minor: 1, ..plain.clone() };
        assert_eq!(parse("nfs://192.0.2.5/srv/a%20b?gid=100&uid=1000&vers=4.1").unwrap(), owned);
        let root = NfsExport { path: "/".to_owned(), ..plain };
        assert_eq!(parse("nfs://192.0.2.5/").unwrap(), root);
    }

    #[test]
    fn invalid_export_url_error_names_offending_part() {
        for (text, expected) in [
            ("192.0.2.5:/srv", "nfs://"),
            ("nfs://192.0.2.5", "nfs://"),
            ("nfs://files.example/srv", "files.example"),
            ("nfs://192.0.2.5:2049/srv", "192.0.2.5:2049"),
            ("nfs://192.0.2.5/srv%0a", "control"),
            ("nfs://192.0.2.5/srv%ff", "UTF-8"),
            ("nfs://192.0.2.5/srv?uid=root", "uid"),
            ("nfs://192.0.2.5/srv?gid=1&gid=2", "gid"),
            ("nfs://192.0.2.5/srv?vers=3", "vers=3"),
            ("nfs://192.0.2.5/srv?soft", "soft"),
        ] {
            let refused = parse(text).unwrap_err();
            assert!(refused.contains(expected), "{text}: {refused}");
        }
    }

    #[test]
    fn parsed_export_round_trips_through_formatting() {
        let seeds = ["nfs://192.0.2.5/srv/a%20b?uid=1&gid=2&vers=4.0", "nfs://192.0.2.5/%25%3f%23"];
        let words = ["%2F", "%25", "?", "&", "uid=", "vers=4.1", "..", "é"];
        let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
        Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
            let export = parse(&String::from_utf8_lossy(input))?;
            assert_eq!(parse(&to_url(&export)), Ok(export));
            Ok(())
        });
    }
}
