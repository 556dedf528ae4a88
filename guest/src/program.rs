//! Finds the program to run, with Docker's exit codes: 127 if it is not found, and 126 if it cannot
//! be executed.

use crate::environment;
use crate::error::os_error_text;
use berth_model::guest::StartFailure;
use rustix::fs::{Access, FileType, access, stat};
use rustix::io::Errno;

/// Returns the path to execute. The lookup uses the caller's current user, working directory and
/// root.
pub fn find(name: &str, environment: &[String]) -> Result<String, StartFailure> {
    if name.contains('/') {
        return match executable(name) {
            Ok(()) => Ok(name.to_string()),
            Err((errno, true)) => {
                Err(failure(name, &format!("stat {name}: {}", errno_text(errno)), errno))
            }
            Err((errno, false)) => Err(failure(name, &errno_text(errno), errno)),
        };
    }
    let path = environment::value(environment, "PATH").unwrap_or_default();
    path.split(':')
        // Skip relative PATH entries, which would resolve in the working directory.
        .filter(|directory| directory.starts_with('/'))
        .map(|directory| format!("{}/{name}", directory.trim_end_matches('/')))
        .find(|candidate| executable(candidate).is_ok())
        .ok_or_else(|| failure(name, "executable file not found in $PATH", Errno::NOENT))
}

/// Formats the stderr message for a failed exec of an existing program.
pub fn exec_failure(path: &str, error: &std::io::Error) -> String {
    format!("exec {path}: {}\n", os_error_text(error))
}

/// Checks that `path` is executable. On failure, returns the error and whether `stat` itself
/// failed.
fn executable(path: &str) -> Result<(), (Errno, bool)> {
    let status = stat(path).map_err(|errno| (errno, true))?;
    if FileType::from_raw_mode(status.st_mode) == FileType::Directory {
        return Err((Errno::ISDIR, false));
    }
    access(path, Access::EXEC_OK).map_err(|errno| (errno, false))
}

fn failure(name: &str, text: &str, errno: Errno) -> StartFailure {
    let code = match errno {
        Errno::NOENT | Errno::NOTDIR => 127,
        Errno::ACCESS | Errno::ISDIR => 126,
        _ => 128,
    };
    StartFailure { code, text: format!("exec: {name:?}: {text}") }
}

fn errno_text(errno: Errno) -> String {
    os_error_text(&errno.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, expected: Result<&str, (u8, &str)>) {
        let environment = ["PATH=/nowhere:relative:/bin".to_string()];
        let expected = expected
            .map(str::to_string)
            .map_err(|(code, text)| StartFailure { code, text: text.to_string() });
        assert_eq!(find(name, &environment), expected);
    }

    #[test]
    fn programs_are_found_in_path() {
        check("sh", Ok("/bin/sh"));
        check("/bin/sh", Ok("/bin/sh"));
    }

    #[test]
    fn lookup_failures_match_docker_codes_and_texts() {
        check("no-such", Err((127, r#"exec: "no-such": executable file not found in $PATH"#)));
        check("/no", Err((127, r#"exec: "/no": stat /no: no such file or directory"#)));
        check("/etc", Err((126, r#"exec: "/etc": is a directory"#)));
        check("/etc/passwd", Err((126, r#"exec: "/etc/passwd": permission denied"#)));
        check("/bin/sh/x", Err((127, r#"exec: "/bin/sh/x": stat /bin/sh/x: not a directory"#)));
    }
}
