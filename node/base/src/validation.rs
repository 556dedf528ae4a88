//! Checks of configuration values that the node, the keeper and the switch share.

use std::path::Path;

/// An invalid option.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error("option `{option}`: invalid value `{value}`: {rule}")]
    Refused { option: &'static str, value: String, rule: &'static str },
    #[error("option `{option}`: duplicate {what} `{value}`")]
    Twice { option: &'static str, what: &'static str, value: String },
}

pub fn refuse<T>(option: &'static str, value: &str, rule: &'static str) -> Result<T, OptionsError> {
    Err(OptionsError::Refused { option, value: value.to_owned(), rule })
}

/// Checks the name of a host, cluster or datastore, which must be usable in a label, a path and a
/// table.
pub fn word(option: &'static str, text: &str) -> Result<(), OptionsError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let first = text.chars().next().is_some_and(|c| c.is_ascii_alphanumeric());
    if first && text.len() <= 63 && text.chars().all(allowed) {
        return Ok(());
    }
    let rule =
        "it is 1 to 63 letters, digits, dots, dashes and underscores, a letter or digit first";
    refuse(option, text, rule)
}

pub fn absolute(option: &'static str, path: &Path) -> Result<(), OptionsError> {
    if path.is_absolute() {
        return Ok(());
    }
    refuse(option, &path.display().to_string(), "must be an absolute path")
}
