//! `berth volume label`: adds and removes labels without overwriting concurrent changes.

use crate::verbs::placement::demand::parse_label;
use crate::verbs::rejection::with_host_reasons;
use anyhow::Result;
use berth_client::view::{VolumeChange, VolumeView};
use berth_client::{Client, ClientError, WriteOptions};
use std::collections::BTreeMap;

/// Maximum number of attempts to write a volume's labels, if other clients keep changing the volume
/// concurrently.
const ATTEMPTS_MAX: u32 = 5;

/// A label name and its new value. `None` removes the label.
pub type Change = (String, Option<String>);

/// Parses a label change: `name=value` sets a value, `name` sets an empty value, and `name-`
/// removes the label.
pub fn parse(text: &str) -> Result<Change, String> {
    match text.strip_suffix('-').filter(|name| !name.contains('=')) {
        Some("") => Err("`-` is not a label; write name- to remove one".to_owned()),
        Some(name) => Ok((name.to_owned(), None)),
        None => parse_label(text).map(|(name, value)| (name, Some(value))),
    }
}

pub async fn change(client: &Client, volume: &str, changes: &[Change]) -> Result<VolumeView> {
    let mut tries = 1;
    loop {
        let current = with_host_reasons(client.volume(volume).await)?;
        let if_match = Some(current.meta.modified);
        let options = WriteOptions { if_match, ..WriteOptions::NONE };
        let labels = Some(apply_changes(current.meta.labels, changes));
        let request = VolumeChange { size_bytes: None, labels };
        match client.patch_volume(&current.id, &request, &options).await {
            Err(error) if tries < ATTEMPTS_MAX && is_conflict(&error) => tries += 1,
            result => return with_host_reasons(result),
        }
    }
}

fn is_conflict(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == "condition-failed")
}

fn apply_changes(
    mut labels: BTreeMap<String, String>,
    changes: &[Change],
) -> BTreeMap<String, String> {
    for (name, value) in changes {
        match value {
            Some(value) => labels.insert(name.clone(), value.clone()),
            None => labels.remove(name),
        };
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_changes_preserve_other_labels() {
        let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let after = |words: &str| {
            let changes: Vec<Change> =
                words.split_whitespace().map(|word| parse(word).unwrap()).collect();
            apply_changes(labels(&[("app", "web"), ("old", "1")]), &changes)
        };
        assert_eq!(after("app=db old-"), labels(&[("app", "db")]));
        assert_eq!(after("new-"), labels(&[("app", "web"), ("old", "1")]));
        assert_eq!(after("old=a- flag app-"), labels(&[("flag", ""), ("old", "a-")]));
        for text in ["", "-", "=db"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
