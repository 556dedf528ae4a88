//! Versions of the Docker API: the prefix of a path, and which versions are served.

/// The newest Docker API version that berth serves.
pub const API_VERSION: &str = "1.50";
/// The release of Docker Engine that introduced [`API_VERSION`]. It is reported as the server's version,
/// because clients compare that with Docker's release numbers.
pub const ENGINE_VERSION: &str = "28.2.0";
/// The oldest Docker API version that berth serves.
pub const API_VERSION_MIN: &str = "1.24";

pub const NEWEST: ApiVersion = ApiVersion { major: 1, minor: 50 };
const OLDEST: ApiVersion = ApiVersion { major: 1, minor: 24 };
/// First API version in which multiplexed output has its own media type.
const MULTIPLEXED: ApiVersion = ApiVersion { major: 1, minor: 42 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion {
    major: u32,
    minor: u32,
}

/// Error for an unsupported API version. If `plain` is set, the message is sent as plain text, as
/// Docker Engine does for old clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionRefused {
    pub message: String,
    pub plain: bool,
}

impl ApiVersion {
    /// Strips a version prefix such as `/v1.50` from `path`. A path without a prefix uses the
    /// newest version.
    pub fn split(path: &str) -> Result<(ApiVersion, &str), VersionRefused> {
        let Some((version, rest)) = path.strip_prefix("/v").and_then(|tail| {
            let (version, _) = tail.split_once('/')?;
            let parsed = Self::parse(version)?;
            Some((parsed, &tail[version.len()..]))
        }) else {
            return Ok((NEWEST, path));
        };
        let refused = |plain, message| Err(VersionRefused { message, plain });
        let ApiVersion { major, minor } = version;
        if version > NEWEST {
            return refused(
                false,
                format!(
                    "client version {major}.{minor} is too new. Maximum supported API version is \
                     {API_VERSION}"
                ),
            );
        }
        if version < OLDEST {
            return refused(
                true,
                format!(
                    "client version {major}.{minor} is too old. Minimum supported API version is \
                     {API_VERSION_MIN}, please upgrade your client to a newer version"
                ),
            );
        }
        Ok((version, rest))
    }

    fn parse(text: &str) -> Option<ApiVersion> {
        let (major, minor) = text.split_once('.')?;
        let number = |text: &str| {
            let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
            digits.then(|| text.parse().ok()).flatten()
        };
        Some(ApiVersion { major: number(major)?, minor: number(minor)? })
    }

    /// Returns true if this version is older than 1.`minor`.
    pub fn is_before(self, minor: u32) -> bool {
        self < ApiVersion { major: 1, minor }
    }

    /// Returns the media type of container output. TTY output is never multiplexed.
    pub fn output_type(self, tty: bool) -> &'static str {
        if tty || self < MULTIPLEXED {
            "application/vnd.docker.raw-stream"
        } else {
            "application/vnd.docker.multiplexed-stream"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(path: &str) -> String {
        match ApiVersion::split(path) {
            Ok((version, rest)) => format!("{}.{} {rest}", version.major, version.minor),
            Err(refused) => refused.message,
        }
    }

    #[test]
    fn version_prefix_is_optional_and_range_checked() {
        assert_eq!(check("/_ping"), "1.50 /_ping");
        assert_eq!(check("/v1.41/containers/json"), "1.41 /containers/json");
        assert_eq!(check("/version"), "1.50 /version");
        assert_eq!(check("/volumes/v1"), "1.50 /volumes/v1");
        assert_eq!(
            check("/v1.99/info"),
            "client version 1.99 is too new. Maximum supported API version is 1.50"
        );
        assert!(check("/v1.12/info").starts_with("client version 1.12 is too old."));
        assert!(check("/v99999999999.1/info").ends_with("/v99999999999.1/info"));
    }

    #[test]
    fn multiplexed_media_type_needs_recent_api_and_no_tty() {
        let version = |minor| ApiVersion { major: 1, minor };
        assert!(version(50).output_type(false).contains("multiplexed"));
        assert!(version(50).output_type(true).contains("raw"));
        assert!(version(41).output_type(false).contains("raw"));
    }
}
