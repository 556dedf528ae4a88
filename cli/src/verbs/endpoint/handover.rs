//! Writes the credential directory that an operator hands to a tenant: a Docker configuration
//! directory whose current context is the endpoint, plus a token for `berth`.
//!
//! | file | contents |
//! |---|---|
//! | `config.json`, `contexts/` | for `docker --config DIRECTORY` |
//! | `context.tar` | for `docker context import`; only with a client certificate |
//! | `token`, `ca.pem` | the endpoint's admin token, and the cell's CA, for `/v1` |
//!
//! A Docker context cannot carry a token, so without a client certificate the token is stored in
//! `config.json`.

use crate::contexts::docker::{DockerContext, holder_name};
use anyhow::{Context, Result, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::progress;
use berth_client::view::{
    CertificateRequest, CertifiedRole, EndpointView, GrantView, TokenRequest,
};
use berth_client::{CertificateOptions, Client};
use berth_model::Access;
use berth_wire::pki;
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Args)]
pub struct Handover {
    /// New or empty directory for the credential and the Docker context [default:
    /// ~/.config/berth/endpoints/CELL/NAME].
    #[arg(long, value_name = "DIRECTORY")]
    directory: Option<PathBuf>,
    /// Address at which the tenant reaches the Docker API, such as a load balancer's address
    /// [default: the schedulers' common DNS name, or else the scheduler that responds].
    #[arg(long, value_name = "HOST:PORT")]
    docker_host: Option<String>,
    /// Person or program that gets the credential [default: the name of its token].
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,
}

impl Handover {
    pub fn is_default(&self) -> bool {
        self.directory.is_none() && self.docker_host.is_none() && self.holder.is_none()
    }

    /// Creates an admin token named `ENDPOINT-suffix`, and writes the tenant's credential
    /// directory.
    pub async fn issue(
        &self,
        client: &Client,
        endpoint: &EndpointView,
        suffix: &str,
    ) -> Result<()> {
        let directory = self.directory(endpoint)?;
        let default = holder_name(&format!("{:.100}-{suffix}", endpoint.name));
        // A cell that is being upgraded knows no holders.
        let has_holders = client.credentials().await.is_ok();
        let holder = self.holder.clone().or(has_holders.then_some(default));
        let (context, has_certificate) = self.context(client, endpoint, holder.clone()).await?;
        let request = TokenRequest {
            name: format!("{:.200}-{suffix}", endpoint.name),
            grant: GrantView::Api { role: Access::Admin },
            endpoint: Some(endpoint.id.clone()),
            lifetime_seconds: None,
        };
        let token = client
            .create_token_for(holder.as_deref(), &request)
            .await
            .context("cannot create a token")?;
        let ca = client.authority().await.ok();
        if let Err(error) = write(&directory, &context, has_certificate, &token.secret, ca) {
            let failed =
                format!("cannot write in {}; choose another --directory", directory.display());
            return Err(match client.revoke_token(&token.token.id).await {
                Ok(()) => error.context(failed),
                Err(_) => error.context(format!("{failed}, and revoke token {}", request.name)),
            });
        }
        let path = directory.display();
        progress::line(&format!("hand {path} to the tenant; it contains secrets"));
        progress::line(&format!("  Docker: docker --config {path} ps"));
        if has_certificate {
            progress::line(&format!(
                "      or: docker context import {} {path}/context.tar",
                context.name
            ));
        }
        let api = client.each().next().map_or("", |(url, _)| url);
        let ca =
            if api.starts_with("https:") { format!(" --ca {path}/ca.pem") } else { String::new() };
        progress::line(&format!(
            "  berth:  berth endpoint show --api {api}{ca} --token-file {path}/token"
        ));
        Ok(())
    }

    fn directory(&self, endpoint: &EndpointView) -> Result<PathBuf> {
        let Some(directory) = &self.directory else {
            let home =
                std::env::home_dir().context("there is no home directory; use --directory")?;
            // Sanitize the cell and endpoint names, because they come from the server and become
            // path components.
            let names = [&endpoint.meta.cell, &endpoint.name].map(|name| name.replace('/', "_"));
            ensure!(
                names.iter().all(|name| !name.starts_with('.')),
                "invalid name; use --directory"
            );
            return Ok(home.join(".config/berth/endpoints").join(names.join("/")));
        };
        // Reject a non-empty directory, which could be the user's own Docker configuration.
        let is_empty = directory.read_dir().map_or(true, |mut entries| entries.next().is_none());
        ensure!(is_empty, "{} is not empty; choose another --directory", directory.display());
        Ok(directory.clone())
    }

    /// Builds the Docker context, and also returns whether it includes a client certificate.
    async fn context(
        &self,
        client: &Client,
        endpoint: &EndpointView,
        holder: Option<String>,
    ) -> Result<(DockerContext, bool)> {
        let (mut scheduler_address, has_tls) = docker_address(client).await?;
        let signing = client.signing().await.unwrap_or_default();
        if let Some(name) = signing.dns_name.filter(|_| !signing.is_dns_name_public) {
            scheduler_address.replace_range(..scheduler_address.rfind(':').unwrap_or(0), &name);
        }
        let host =
            self.docker_host.as_deref().unwrap_or(&scheduler_address).trim_start_matches("tcp://");
        let mut tls = Vec::new();
        if has_tls {
            tls.push(("ca.pem", client.authority().await?));
            let (signing_request, key) = pki::request()?;
            let request = CertificateRequest {
                role: CertifiedRole::Endpoint,
                id: endpoint.name.clone(),
                signing_request,
            };
            let mut options = CertificateOptions::default();
            options.holder = holder;
            match client
                .issue_certificate_with(&request, &options)
                .await
                .ok()
                .map(|it| it.certificate)
            {
                Some(certificate) => tls.extend([("cert.pem", certificate), ("key.pem", key)]),
                None => progress::line(
                    "no scheduler issued a certificate, so Docker will use the token",
                ),
            }
        }
        // Docker reserves the context name `default` and requires at least two characters.
        let is_usable = endpoint.name.len() > 1 && endpoint.name != "default";
        let name =
            if is_usable { endpoint.name.clone() } else { format!("berth-{}", endpoint.name) };
        let has_certificate = tls.len() > 1;
        let own = || client.each().map(|(url, _)| url.to_owned()).collect();
        let api = Some(signing.api).filter(|it| !it.is_empty()).unwrap_or_else(own);
        Ok((
            DockerContext::new(name, &endpoint.meta.cell, host, tls).with_api(&api).fit_ca().await,
            has_certificate,
        ))
    }
}

/// Returns the Docker API address of the first scheduler that responds, and whether that listener
/// uses TLS.
async fn docker_address(client: &Client) -> Result<(String, bool)> {
    let mut failure = anyhow::anyhow!("no scheduler is configured");
    for (url, server) in client.each() {
        match server.docker_address().await {
            Ok(view) => return Ok((reachable(view.address.parse()?, url), view.tls)),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure
        .context("cannot get the Docker address; finish the upgrade, or use --no-credential"))
}

/// Returns the address at which clients reach a listener bound to `listen`. A wildcard IP is
/// replaced with the host of the `api` URL.
fn reachable(listen: SocketAddr, api: &str) -> String {
    let authority = api.split('/').nth(2).unwrap_or(api);
    let host = authority.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
    match listen.ip().is_unspecified() {
        true => format!("{}:{}", host.map_or(authority, |(host, _)| host), listen.port()),
        false => listen.to_string(),
    }
}

fn write(
    directory: &Path,
    context: &DockerContext,
    has_certificate: bool,
    token: &str,
    ca: Option<String>,
) -> Result<()> {
    write_private(&directory.join("token"), format!("{token}\n").as_bytes())?;
    context.store_in(directory)?;
    let mut config = json!({ "currentContext": context.name });
    if has_certificate {
        write_private(&directory.join("context.tar"), &context.archive()?)?;
    } else {
        config["HttpHeaders"] = json!({ "Authorization": format!("Bearer {token}") });
    }
    if let Some(ca) = ca {
        write_private(&directory.join("ca.pem"), ca.as_bytes())?;
    }
    Ok(write_private(&directory.join("config.json"), &serde_json::to_vec_pretty(&config)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_address_is_replaced_by_api_host() {
        for (listen, api, expected) in [
            ("0.0.0.0:2376", "https://berth.example:7101", "berth.example:2376"),
            ("0.0.0.0:2376", "https://berth.example", "berth.example:2376"),
            ("[::]:2376", "https://[2001:db8::1]:7101/", "[2001:db8::1]:2376"),
            ("[::]:2376", "https://[2001:db8::1]", "[2001:db8::1]:2376"),
            ("192.0.2.1:2376", "https://berth.example:7101", "192.0.2.1:2376"),
        ] {
            assert_eq!(reachable(listen.parse().unwrap(), api), expected);
        }
    }
}
