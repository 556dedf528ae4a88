//! When a write fails because no host can take a placement, adds each host's reason to the error
//! message.

use anyhow::{Result, anyhow};
use berth_client::ClientError;

/// Converts a client error, appending each host's rejection reason if the error is a placement
/// refusal.
pub fn with_host_reasons<T>(result: Result<T, ClientError>) -> Result<T> {
    result.map_err(|error| {
        let explanation = error.problem().and_then(|problem| problem.explanation.clone());
        match explanation {
            None => anyhow::Error::from(error),
            Some(explanation) => {
                let hosts: String = explanation
                    .hosts
                    .iter()
                    .map(|host| format!("\n  {}: {} ({})", host.host, host.reason, host.filter))
                    .collect();
                anyhow!("{error}{hosts}")
            }
        }
    })
}
