//! `berth ca share`: gives the CA's key to every scheduler.

use crate::verbs::connection::Connection;
use crate::verbs::output;
use anyhow::{Result, anyhow};
use berth_cli_base::clock;
use berth_client::Client;
use berth_client::view::SigningRequest;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Let every scheduler sign certificates.
///
/// Each scheduler fetches the CA's key from another. Machines can then join through any of them, and root on any of
/// them is an admin.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  berth ca share\n  berth ca share --dns-name berth.example")]
pub struct Arguments {
    /// DNS name that resolves to all schedulers. Their certificates and new Docker contexts get it.
    #[arg(long, value_name = "NAME", value_parser = berth_cli_base::names::parse_dns_name)]
    dns_name: Option<String>,
    /// Give the key to no further scheduler, to keep the CA offline.
    #[arg(long, conflicts_with = "dns_name")]
    off: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(Arguments { dns_name, off, connection }: Arguments) -> Result<()> {
    let client = connection.client()?;
    if off {
        client.set_signing(&SigningRequest::default()).await?;
        return output::line(
            "no scheduler gets the CA's key from now on; the existing copies stay until you remove them",
        );
    }
    share(&client, dns_name).await?;
    output::line("every scheduler can sign certificates")
}

/// Returns once each scheduler has the key and the name.
pub async fn share(client: &Client, dns_name: Option<String>) -> Result<()> {
    let mut request = SigningRequest::default();
    (request.shares_key, request.dns_name) = (true, dns_name);
    client.set_signing(&request).await?;
    let check = || async {
        let replicas = client.replicas().await.map_err(|it| it.to_string())?.items.len();
        let urls = client.signing().await.map_err(|it| it.to_string())?.api;
        if replicas > urls.len().max(1) {
            return Err(format!(
                "only {} of {replicas} have announced an API with TLS",
                urls.len()
            ));
        }
        let all = client.at(&urls);
        for (url, scheduler) in all.each() {
            let view = scheduler.signing().await.map_err(|it| it.to_string())?;
            if !view.has_key || view.dns_name.is_some_and(|it| !view.names.contains(&it)) {
                return Err(format!(
                    "{url} cannot sign; see its log, or restore the CA on one scheduler"
                ));
            }
        }
        Ok(())
    };
    clock::wait_until(TIMEOUT, check).await.map_err(|reason| {
        anyhow!("the setting is stored, but a scheduler has not followed yet: {reason}")
    })
}
