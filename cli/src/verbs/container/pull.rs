//! Pulls the image of `berth run`, with progress on stderr.

use anyhow::{Context, Result};
use berth_cli_base::{progress, units};
use berth_client::Client;
use berth_client::view::{
    ContainerVmRequest, PullPolicy, PullProgressView, PullRequest, RegistryCredentials,
};
use berth_model::notation::escape_line;
use std::collections::BTreeMap;

const PASSWORD_VARIABLE: &str = "BERTH_REGISTRY_PASSWORD";

#[derive(Clone, Debug, clap::Args)]
pub struct PullArguments {
    /// When to pull the image: missing, always or never.
    #[arg(long, value_name = "POLICY", default_value = "missing")]
    #[arg(value_parser = units::parse_word::<PullPolicy>)]
    pull: PullPolicy,
    /// User name for the image's registry. The password is read from BERTH_REGISTRY_PASSWORD.
    #[arg(long, value_name = "USER")]
    registry_user: Option<String>,
    /// Read the registry password from stdin instead.
    #[arg(long, requires = "registry_user")]
    registry_password_stdin: bool,
}

impl PullArguments {
    /// Pulls `image` into `endpoint` if the pull policy requires it.
    pub async fn pull(&self, client: &Client, endpoint: &str, image: &str) -> Result<()> {
        let mut request = PullRequest::default();
        request.registry_credentials = self.credentials()?;
        let is_needed = match self.pull {
            PullPolicy::Never => false,
            PullPolicy::Missing => is_missing(client, endpoint, image).await,
            PullPolicy::Always => true,
        };
        if !is_needed {
            return Ok(());
        }
        request.reference = image.to_owned();
        request.endpoint = Some(endpoint.to_owned());
        progress::line(&format!("pulling {image}"));
        let mut last_lines = BTreeMap::new();
        let report = |layer: PullProgressView| {
            let line = progress_line(&layer);
            if last_lines.insert(layer.layer, line.clone()).as_ref() != Some(&line) {
                progress::line(&line);
            }
        };
        let pulled = client.pull_image(&request, report).await;
        pulled.map(drop).with_context(|| format!("`{image}` was not pulled"))
    }

    fn credentials(&self) -> Result<Option<RegistryCredentials>> {
        let Some(user) = &self.registry_user else { return Ok(None) };
        let password = if self.registry_password_stdin {
            let text = std::io::read_to_string(std::io::stdin());
            text.context("cannot read the password")?.trim_end_matches(['\r', '\n']).to_owned()
        } else {
            // Discard the error, because it can quote the password.
            std::env::var(PASSWORD_VARIABLE).ok().with_context(|| {
                format!("--registry-user needs {PASSWORD_VARIABLE} or --registry-password-stdin")
            })?
        };
        let mut credentials = RegistryCredentials::default();
        credentials.username = Some(user.clone());
        credentials.password = Some(password);
        Ok(Some(credentials))
    }
}

/// Looks the image up with a dry run, which resolves a reference exactly as a create does. Other
/// errors are left for the create to report.
async fn is_missing(client: &Client, endpoint: &str, image: &str) -> bool {
    let request = ContainerVmRequest {
        image: image.to_owned(),
        endpoint: Some(endpoint.to_owned()),
        ..ContainerVmRequest::default()
    };
    let trial = client.try_container_vm(&request).await;
    trial.is_err_and(|error| error.problem().is_some_and(|problem| problem.status == 404))
}

/// Formats a layer's progress in steps of 20 %, so that a layer prints only a few lines.
fn progress_line(layer: &PullProgressView) -> String {
    let amount = match (layer.current_bytes, layer.total_bytes) {
        (Some(current), Some(total)) if total > 0 => {
            let fifths = current.min(total).saturating_mul(5) / total;
            format!(" {} % of {}", fifths * 20, units::bytes(total))
        }
        (_, _) => String::new(),
    };
    escape_line(&format!("{}: {}{amount}", layer.layer, layer.step))
}
