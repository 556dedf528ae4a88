//! Parses and renders the `--restart` policy.

use crate::translate::Invalid;
use berth_model::RestartPolicy;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicyRequest {
    pub name: Option<String>,
    pub maximum_retry_count: Option<i64>,
}

pub fn read(wish: &RestartPolicyRequest) -> Result<RestartPolicy, Invalid> {
    let most = wish.maximum_retry_count.unwrap_or(0);
    let name = wish.name.as_deref().unwrap_or_default();
    let policy = match name {
        "" => return Ok(RestartPolicy::No),
        "no" => RestartPolicy::No,
        "always" => RestartPolicy::Always,
        "unless-stopped" => RestartPolicy::UnlessStopped,
        "on-failure" => {
            let most = u32::try_from(most).map_err(|_| {
                Invalid::bad("invalid restart policy: maximum retry count cannot be negative")
            })?;
            return Ok(RestartPolicy::OnFailure { most: Some(most).filter(|most| *most > 0) });
        }
        _ => {
            return Err(Invalid::bad(format!(
                "invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', \
                 'on-failure', or 'unless-stopped'"
            )));
        }
    };
    if most == 0 {
        return Ok(policy);
    }
    let negative = if most < 0 { " and cannot be negative" } else { "" };
    Err(Invalid::bad(format!(
        "invalid restart policy: maximum retry count can only be used with 'on-failure'{negative}"
    )))
}

pub fn show(policy: RestartPolicy) -> Value {
    let most = match policy {
        RestartPolicy::OnFailure { most } => most.unwrap_or(0),
        RestartPolicy::No | RestartPolicy::Always | RestartPolicy::UnlessStopped => 0,
    };
    json!({"Name": policy.name(), "MaximumRetryCount": most})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, most: i64) -> Result<RestartPolicy, String> {
        let wish =
            RestartPolicyRequest { name: Some(name.to_owned()), maximum_retry_count: Some(most) };
        read(&wish).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn policies_are_read_as_the_engine_does_and_come_back() {
        assert_eq!(check("on-failure", 0), Ok(RestartPolicy::OnFailure { most: None }));
        assert_eq!(check("on-failure", 3), Ok(RestartPolicy::OnFailure { most: Some(3) }));
        assert!(check("on-failure", -1).unwrap_err().contains("cannot be negative"));
        assert!(check("always", 3).unwrap_err().contains("only be used with 'on-failure'"));
        assert!(check("frob", 0).unwrap_err().contains("unknown policy 'frob'"));
        let shown = show(RestartPolicy::OnFailure { most: Some(3) });
        assert_eq!(shown, json!({"Name": "on-failure", "MaximumRetryCount": 3}));
    }
}
