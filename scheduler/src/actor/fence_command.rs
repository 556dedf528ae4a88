//! Runs the operator's fence command, which powers off a host: for example `ipmitool`, a Redfish
//! client or a script.
//!
//! Guarantees: only exit code 0 within the timeout counts as success. A command that exceeds the
//! timeout is killed.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Environment variable that holds the host's name, so that one script can fence many hosts.
const HOST_VARIABLE: &str = "BERTH_FENCE_HOST";

#[derive(Debug, thiserror::Error)]
pub(super) enum FenceError {
    #[error("cannot run `{program}`: {reason}")]
    NotRun { program: String, reason: std::io::Error },
    #[error("`{program}` failed with {status}: {last_words}")]
    Failed { program: String, status: ExitStatus, last_words: String },
    #[error("`{program}` timed out after {} s", TIMEOUT.as_secs())]
    TooSlow { program: String },
}

/// Runs the fence command. Errors name only the program, because the arguments may contain a
/// password.
pub(super) async fn run(argv: &[String], host: &str) -> Result<(), FenceError> {
    let program = argv.first().cloned().unwrap_or_default();
    let mut command = tokio::process::Command::new(&program);
    command
        .args(argv.iter().skip(1))
        .env(HOST_VARIABLE, host)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    match tokio::time::timeout(TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let last_words = stderr.lines().last().unwrap_or_default().to_owned();
            Err(FenceError::Failed { program, status: output.status, last_words })
        }
        Ok(Err(reason)) => Err(FenceError::NotRun { program, reason }),
        Err(_) => Err(FenceError::TooSlow { program }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(argv: &[&str]) -> Result<(), String> {
        let argv: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
        run(&argv, "h7").await.map_err(|error| error.to_string())
    }

    #[actix_rt::test]
    async fn fence_command_succeeds_only_on_exit_code_zero() {
        assert_eq!(check(&["sh", "-c", "test $BERTH_FENCE_HOST = h7"]).await, Ok(()));
        let refused = check(&["sh", "-c", "echo no route >&2; exit 3", "secret"]).await;
        assert_eq!(refused.unwrap_err(), "`sh` failed with exit status: 3: no route");
        assert!(check(&["no-such-program"]).await.unwrap_err().contains("cannot run"));
    }
}
