//! Resolves Docker's user string with the image's passwd and group files.
//!
//! The resolution is pure. The error texts are Docker's, which users and tools recognize.

use std::collections::BTreeMap;

const PASSWD: &str = "/etc/passwd";
const GROUP: &str = "/etc/group";
/// Maximum number of bytes read from the passwd or group file.
const FILE_MAX: u64 = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, starting with the primary group.
    pub groups: Vec<u32>,
    pub home: String,
}

/// Resolves `user` with the passwd and group files under the current root. A missing file counts as
/// empty.
pub fn look_up(user: &str, extra_groups: &[String]) -> Result<Account, String> {
    resolve(user, extra_groups, &read(PASSWD)?, &read(GROUP)?)
}

fn read(path: &str) -> Result<String, String> {
    use std::io::Read as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    // The image is untrusted: the path could be a FIFO, which must not block the agent.
    let opened = std::fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = match opened {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(String::new()),
        Err(error) => return Err(format!("open {path}: {}", crate::error::os_error_text(&error))),
    };
    let mut bytes = Vec::new();
    file.take(FILE_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("read {path}: {}", crate::error::os_error_text(&error)))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns user names by UID, from the passwd file under the current root.
pub fn names() -> Result<BTreeMap<u32, String>, String> {
    let passwd = read(PASSWD)?;
    let named = entries(&passwd).filter_map(|fields| {
        let [name, _, uid, ..] = fields[..] else { return None };
        Some((uid.parse().ok()?, name.to_string()))
    });
    let mut names = BTreeMap::new();
    for (uid, name) in named {
        names.entry(uid).or_insert(name);
    }
    Ok(names)
}

/// Resolves `user`, `user:group` and the numeric forms; empty means root.
pub fn resolve(
    user: &str,
    extra_groups: &[String],
    passwd: &str,
    group: &str,
) -> Result<Account, String> {
    let (user_part, group_part) = user.split_once(':').unwrap_or((user, ""));
    let wanted_uid = if user_part.is_empty() { Some(0) } else { number(user_part)? };
    let found = entries(passwd).find_map(|fields| {
        let [name, _, uid, gid, _, home, ..] = fields[..] else { return None };
        let (uid, gid) = (uid.parse::<u32>().ok()?, gid.parse::<u32>().ok()?);
        let matches = match wanted_uid {
            Some(wanted) => wanted == uid,
            None => name == user_part,
        };
        matches.then_some((name, uid, gid, home))
    });
    let (name, uid, mut gid, home) = match (found, wanted_uid) {
        (Some((name, uid, gid, home)), _) => (Some(name), uid, gid, home),
        (None, Some(uid)) => (None, uid, 0, "/"),
        (None, None) => {
            return Err(format!(
                "unable to find user {user_part}: no matching entries in passwd file"
            ));
        }
    };
    let mut groups = Vec::new();
    if group_part.is_empty() {
        groups.extend(memberships(group, name));
    } else {
        gid = named_group(group, group_part)?.ok_or_else(|| {
            format!("unable to find group {group_part}: no matching entries in group file")
        })?;
    }
    for extra in extra_groups {
        let found =
            named_group(group, extra)?.ok_or_else(|| format!("Unable to find group {extra}"))?;
        groups.push(found);
    }
    let mut unique = vec![gid];
    for group in groups {
        if !unique.contains(&group) {
            unique.push(group);
        }
    }
    let home = if home.is_empty() { "/" } else { home };
    Ok(Account { uid, gid, groups: unique, home: home.to_string() })
}

/// Returns the GIDs of the groups that list `user` as a member.
fn memberships(group: &str, user: Option<&str>) -> Vec<u32> {
    let Some(user) = user else { return Vec::new() };
    entries(group)
        .filter_map(|fields| {
            let [_, _, gid, members, ..] = fields[..] else { return None };
            members.split(',').any(|member| member == user).then(|| gid.parse().ok())?
        })
        .collect()
}

fn named_group(group: &str, wanted: &str) -> Result<Option<u32>, String> {
    if let Some(number) = number(wanted)? {
        return Ok(Some(number));
    }
    Ok(entries(group).find_map(|fields| {
        let [name, _, gid, ..] = fields[..] else { return None };
        (name == wanted).then(|| gid.parse().ok())?
    }))
}

/// Parses a numeric UID or GID. Returns `None` if `text` is not a number, and an error if it is out
/// of range.
fn number(text: &str) -> Result<Option<u32>, String> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    match text.parse::<u32>() {
        Ok(number) if number <= i32::MAX as u32 => Ok(Some(number)),
        Ok(_) | Err(_) => Err("uids and gids must be in range 0-2147483647".to_string()),
    }
}

fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| line.split(':').collect())
}

#[cfg(test)]
mod parsers {
    use berth_fuzz::Fuzz;

    /// All inputs are untrusted: the image supplies the passwd and group files, and the caller that
    /// starts a process supplies the user name.
    #[test]
    fn arbitrary_passwd_and_group_files_do_not_panic() {
        let files = "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n\0\
                     root:x:0:\naudio:x:29:app\n";
        let seeds = ["", "app", "1000:29", "app:audio"].map(|user| format!("{user}\0{files}"));
        let words = [":", "\n", "\0", "#", "-1", "4294967296", "app"];
        Fuzz::new(seeds.map(String::into_bytes)).with_words(&words).run(|input| {
            let text = String::from_utf8_lossy(input);
            let mut parts = text.splitn(3, '\0');
            let mut next = || parts.next().unwrap_or_default();
            super::resolve(next(), &[], next(), next())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n\
                          # a comment\n\
                          broken line\n\
                          www:x:33:33:www:/var/www:/bin/false\n\
                          app:x:1000:1001::/home/app:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nwheel:x:10:root,app\nwww:x:33:\napp:x:1001:\naudio:x:29:app\n";

    fn account(uid: u32, gid: u32, groups: &[u32], home: &str) -> Account {
        Account { uid, gid, groups: groups.to_vec(), home: home.to_string() }
    }

    fn check(user: &str, expected: Result<Account, &str>) {
        let found = resolve(user, &[], PASSWD, GROUP);
        assert_eq!(found, expected.map_err(str::to_string), "user {user:?}");
    }

    #[test]
    fn users_resolve_by_name_or_uid() {
        check("", Ok(account(0, 0, &[0, 10], "/root")));
        check("root", Ok(account(0, 0, &[0, 10], "/root")));
        check("app", Ok(account(1000, 1001, &[1001, 10, 29], "/home/app")));
        check("1000", Ok(account(1000, 1001, &[1001, 10, 29], "/home/app")));
        check("app:", Ok(account(1000, 1001, &[1001, 10, 29], "/home/app")));
    }

    #[test]
    fn explicit_group_replaces_supplementary_groups_from_group_file() {
        check("app:www", Ok(account(1000, 33, &[33], "/home/app")));
        check("app:77", Ok(account(1000, 77, &[77], "/home/app")));
        check(":audio", Ok(account(0, 29, &[29], "/root")));
    }

    #[test]
    fn numeric_id_needs_no_passwd_entry() {
        check("4242", Ok(account(4242, 0, &[0], "/")));
        check("4242:4343", Ok(account(4242, 4343, &[4343], "/")));
    }

    #[test]
    fn unknown_name_fails_with_docker_error_text() {
        check("nope", Err("unable to find user nope: no matching entries in passwd file"));
        check("app:nope", Err("unable to find group nope: no matching entries in group file"));
        check("99999999999", Err("uids and gids must be in range 0-2147483647"));
    }

    #[test]
    fn image_without_account_files_resolves_to_root() {
        assert_eq!(resolve("", &[], "", ""), Ok(account(0, 0, &[0], "/")));
    }

    #[test]
    fn extra_groups_are_added_without_duplicates() {
        let extra = ["audio".to_string(), "10".to_string(), "500".to_string()];
        let found = resolve("app", &extra, PASSWD, GROUP);
        assert_eq!(found, Ok(account(1000, 1001, &[1001, 10, 29, 500], "/home/app")));
    }
}
