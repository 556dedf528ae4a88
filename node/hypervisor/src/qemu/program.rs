//! Runs short-lived helper programs and extracts the tail of their output.

use crate::LaunchError;
use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;

/// Runs `program` to completion and returns its stdout.
pub async fn output<W: AsRef<OsStr>>(
    program: &Path,
    package: &'static str,
    arguments: impl IntoIterator<Item = W>,
) -> Result<Vec<u8>, LaunchError> {
    output_with(program, package, arguments, "").await
}

/// Like [`output`], but writes the short text `input` to stdin, which stays open until the program
/// exits.
pub async fn output_with<W: AsRef<OsStr>>(
    program: &Path,
    package: &'static str,
    arguments: impl IntoIterator<Item = W>,
    input: &str,
) -> Result<Vec<u8>, LaunchError> {
    let program_name = program.display().to_string();
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let run = async {
        if input.is_empty() {
            return command.output().await;
        }
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(input.as_bytes())?;
        command.stdin(reader).output().await
    };
    let output = run.await.map_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            LaunchError::ProgramMissing { program: program_name.clone(), package }
        } else {
            LaunchError::Io { what: "run", path: program.to_owned(), source: error }
        }
    })?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let last_words = last_lines(&output.stderr, 3);
    Err(LaunchError::ProgramFailed { program: program_name, last_words })
}

/// Returns the last `count` non-blank lines, joined into one line for an error message.
pub fn last_lines(bytes: &[u8], count: usize) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(count)..].join("; ")
}

/// Returns the last lines of a possibly large file, or an empty string if the file cannot be read.
pub fn last_lines_of(path: &Path, count: usize) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};
    const TAIL: u64 = 4096;
    let read = || -> io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL)))?;
        let mut tail = Vec::new();
        file.take(TAIL).read_to_end(&mut tail)?;
        Ok(tail)
    };
    let tail = read().unwrap_or_default();
    // Omit the "waiting for connection" line from the error text. The storage daemon prints it at
    // every start, so it never explains a failure.
    let tail = String::from_utf8_lossy(&tail);
    let lines = tail.lines().filter(|line| !line.contains("info: QEMU waiting for connection"));
    last_lines(lines.collect::<Vec<_>>().join("\n").as_bytes(), count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_lines_skips_blank_lines() {
        assert_eq!(last_lines(b"a\nb\n\n c \n\n", 2), "b; c");
        assert_eq!(last_lines(b"", 2), "");
    }

    #[tokio::test]
    async fn missing_program_error_names_its_package() {
        let error = output(Path::new("/no/such/program"), "some-package", ["-x"]).await;
        let text = error.unwrap_err().to_string();
        assert_eq!(text, "`/no/such/program` is not installed; install the package some-package");
    }

    #[tokio::test]
    async fn program_failure_includes_stderr() {
        let error = output(Path::new("/bin/sh"), "dash", ["-c", "echo why >&2; exit 1"]).await;
        assert_eq!(error.unwrap_err().to_string(), "`/bin/sh` failed: why");
    }
}
