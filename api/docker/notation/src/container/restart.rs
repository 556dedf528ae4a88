//! Parses and renders the `--restart` policy.

use crate::Invalid;
use berth_model::RestartPolicy;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicyRequest {
    pub name: Option<String>,
    pub maximum_retry_count: Option<i64>,
}

pub fn read(request: &RestartPolicyRequest) -> Result<RestartPolicy, Invalid> {
    named(request.name.as_deref().unwrap_or_default(), request.maximum_retry_count.unwrap_or(0))
}

pub fn named(name: &str, max_retries: i64) -> Result<RestartPolicy, Invalid> {
    let policy = match name {
        "" => return Ok(RestartPolicy::No),
        "no" => RestartPolicy::No,
        "always" => RestartPolicy::Always,
        "unless-stopped" => RestartPolicy::UnlessStopped,
        "on-failure" => {
            let max_retries = u32::try_from(max_retries).map_err(|_| {
                Invalid::bad("invalid restart policy: maximum retry count cannot be negative")
            })?;
            return Ok(RestartPolicy::OnFailure {
                most: Some(max_retries).filter(|max_retries| *max_retries > 0),
            });
        }
        _ => {
            return Err(Invalid::bad(format!(
                "invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', \
                 'on-failure', or 'unless-stopped'"
            )));
        }
    };
    if max_retries == 0 {
        return Ok(policy);
    }
    let negative = if max_retries < 0 { " and cannot be negative" } else { "" };
    Err(Invalid::bad(format!(
        "invalid restart policy: maximum retry count can only be used with 'on-failure'{negative}"
    )))
}

pub fn show(policy: RestartPolicy) -> Value {
    let max_retries = match policy {
        RestartPolicy::OnFailure { most: max_retries } => max_retries.unwrap_or(0),
        RestartPolicy::No | RestartPolicy::Always | RestartPolicy::UnlessStopped => 0,
    };
    json!({"Name": policy.name(), "MaximumRetryCount": max_retries})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, max_retries: i64) -> Result<RestartPolicy, String> {
        let request = RestartPolicyRequest {
            name: Some(name.to_owned()),
            maximum_retry_count: Some(max_retries),
        };
        read(&request).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn restart_policy_parses_and_renders_like_docker_engine() {
        assert_eq!(check("on-failure", 0), Ok(RestartPolicy::OnFailure { most: None }));
        assert_eq!(check("on-failure", 3), Ok(RestartPolicy::OnFailure { most: Some(3) }));
        assert!(check("on-failure", -1).unwrap_err().contains("cannot be negative"));
        assert!(check("always", 3).unwrap_err().contains("only be used with 'on-failure'"));
        assert!(check("frob", 0).unwrap_err().contains("unknown policy 'frob'"));
        let rendered = show(RestartPolicy::OnFailure { most: Some(3) });
        assert_eq!(rendered, json!({"Name": "on-failure", "MaximumRetryCount": 3}));
    }
}
