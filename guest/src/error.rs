//! The agent's errors: the operation that failed, and the kernel's error.
//!
//! Users read them without access to the VM, so each error names the object that it concerns.

use std::fmt::Display;

/// A failed operation, with the kernel's error if there is one.
#[derive(Debug, thiserror::Error)]
#[error("{doing}")]
pub struct AgentError {
    doing: String,
    #[source]
    cause: Option<std::io::Error>,
}

impl AgentError {
    pub fn new(what: impl Into<String>) -> AgentError {
        AgentError { doing: what.into(), cause: None }
    }

    /// Whether a file system ran out of space.
    pub fn is_full(&self) -> bool {
        self.cause.as_ref().is_some_and(|cause| cause.kind() == std::io::ErrorKind::StorageFull)
    }

    /// Formats the operation and its cause as one line.
    pub fn text(&self) -> String {
        match &self.cause {
            Some(cause) => format!("{}: {}", self.doing, os_error_text(cause)),
            None => self.doing.clone(),
        }
    }
}

/// Adds the attempted operation to the error of a failed call.
pub trait ErrorContext<T> {
    fn during<D: Display>(self, operation: impl FnOnce() -> D) -> Result<T, AgentError>;
}

impl<T, E: Into<std::io::Error>> ErrorContext<T> for Result<T, E> {
    fn during<D: Display>(self, operation: impl FnOnce() -> D) -> Result<T, AgentError> {
        self.map_err(|cause| AgentError {
            doing: operation().to_string(),
            cause: Some(cause.into()),
        })
    }
}

/// Formats an OS error as Go programs do: in lower case, without the error number.
pub fn os_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let bare = text.split(" (os error").next().unwrap_or(&text);
    // English error texts do not start with an acronym, so lowercasing the whole text is safe.
    bare.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_formats_as_one_line() {
        let missing: Result<(), _> = Err(std::io::Error::from_raw_os_error(libc::ENOENT));
        let error = missing.during(|| "mount base disk").unwrap_err();
        assert_eq!(error.text(), "mount base disk: no such file or directory");
    }
}
