//! `berth login`: gets a credential for a cell, and stores it for `berth` and for Docker.
//!
//! Guarantees: no credential is sent to a server that is not verified. A context of another cell is never replaced.

use super::docker::{self, DockerContext, ping};
use super::profile::Profile;
use crate::verbs::auth::secret;
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::{clock, progress, units};
use berth_client::view::{NewTokenView, SignInRequest, SignInView};
use berth_client::{Client, ClientError, Security};
use berth_model::Credential;
use berth_wire::pki;
use berth_wire::tls::{Pin, Trust};
use reqwest::Url;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

/// Sign in to a cell, and set up `berth` and a Docker context.
///
/// Prints a link to the cell's identity provider, and waits for your approval there. With --token-file, it uses
/// that token instead.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth login berth.example.com\n  \
    berth login https://192.0.2.1:7101 --ca ca.pem --token-file token\n  \
    berth login")]
pub struct Arguments {
    /// URL or name of a scheduler. A name alone means port 7101 [default: sign in again to the current context].
    url: Option<String>,
    /// Endpoint to work in, or `system` for the whole cell [default: where you have your highest role].
    #[arg(long, conflicts_with = "token_file")]
    endpoint: Option<String>,
    /// Name of the context [default: the host in the URL].
    #[arg(long, value_parser = docker::parse_name)]
    name: Option<String>,
    /// CA certificate of the cell, or of its public certificate [default: the CAs of this machine].
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// SHA-256 fingerprint of the cell's CA certificate, in place of --ca.
    #[arg(long, conflicts_with = "ca", value_parser = parse_fingerprint)]
    fingerprint: Option<[u8; 32]>,
    /// File with an API token. Only its owner may have access to it.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Address of the Docker API [default: the host in the URL, with the scheduler's Docker port].
    #[arg(long, value_name = "HOST:PORT")]
    docker_host: Option<String>,
    /// Do not open a browser.
    #[arg(long)]
    no_browser: bool,
}

/// A scheduler that has been verified.
struct Server {
    url: Url,
    /// The CA in PEM. `None` means those of the machine.
    ca: Option<String>,
    client: Client,
    facts: SignInView,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let (url, name) = match (&arguments.url, arguments.name.clone()) {
        (Some(url), name) => {
            let url = parse_url(url)?;
            let name = name.unwrap_or_else(|| name_for(&url, arguments.endpoint.as_deref()));
            (Some(url), name)
        }
        (None, name) => (None, name.map_or_else(super::current_name, Ok)?),
    };
    let directory = super::directory_of(&name).ok();
    let earlier = directory.as_ref().and_then(|it| Profile::load(&it.join("client.toml")).ok()?);
    let urls = match (url, &earlier) {
        (Some(url), _) => vec![url],
        (None, Some(earlier)) => {
            earlier.api.iter().map(|it| parse_url(it)).collect::<Result<_>>()?
        }
        (None, None) => bail!("name the cell, as in `berth login berth.example.com`"),
    };
    let directory = directory.context("the URL is no name for a context; pass --name")?;
    let server = Server::find(urls, &arguments, earlier.as_ref()).await?;
    let is_free = earlier
        .as_ref()
        .map_or(!docker::exists(&name), |it| it.cell.as_ref() == Some(&server.facts.cell));
    ensure!(is_free, "another context has the name {name}; pass --name, or delete that context");

    let Profile { endpoint, docker_host, .. } = earlier.unwrap_or_default();
    let (endpoint, docker_host) =
        (arguments.endpoint.or(endpoint), arguments.docker_host.or(docker_host));
    let (token, expires_at_ms) = match &arguments.token_file {
        Some(file) => (Some(secret::read(file)?), None),
        None if server.facts.provider.is_none() && server.url.scheme() == "http" => (None, None),
        None => {
            let NewTokenView { token, secret } =
                server.sign_in(endpoint.clone(), !arguments.no_browser).await?;
            (Some(secret.parse::<Credential>()?), token.expires_at_ms)
        }
    };
    let client = token
        .as_ref()
        .map_or(Ok(server.client.clone()), |it| server.client.clone().with_token(it))?;
    let caller = client.caller().await.context("cannot sign in")?;
    let scope = caller.endpoint.map_or("the whole cell".to_owned(), |it| format!("endpoint {it}"));
    let access = format!("{} of {scope}", caller.role.name());
    let cell_ca = client.authority().await?;
    let is_public = server.ca.as_deref().is_none_or(|it| Trust::of_cell(it).is_err());
    let context = server.docker_context(&client, &name, &cell_ca, docker_host.as_deref()).await;

    let store = |file: &str, text: &str| {
        let file = directory.join(file);
        write_private(&file, text.as_bytes())
            .with_context(|| format!("cannot write {}", file.display()))
            .map(|()| file)
    };
    let profile = Profile {
        api: vec![text_of(&server.url)],
        ca: server.ca.as_deref().map(|it| store("ca.pem", it)).transpose()?,
        cell_ca: is_public.then(|| store("cell-ca.pem", &cell_ca)).transpose()?,
        token_file: token.map(|it| store("token", &it.reveal())).transpose()?,
        cell: Some(server.facts.cell),
        access: Some(access.clone()),
        expires_at_ms,
        endpoint,
        docker_host,
        ..Profile::default()
    };
    store("client.toml", &toml::to_string(&profile)?)?;
    let stored = context.and_then(|it| it.store_in(&docker::config_directory()?));
    super::select(&name)?;
    let until = expires_at_ms.map(|it| format!(", until {}", units::time(it))).unwrap_or_default();
    output::line(&format!("You are {access}{until}."))?;
    stored.with_context(|| format!("`berth` uses the context {name}, but Docker is not set up"))?;
    output::line(&format!(
        "`berth` and `docker` use the context {name}. `berth ui` opens the console."
    ))
}

impl Server {
    /// Returns the first of `urls` that responds.
    async fn find(
        urls: Vec<Url>,
        arguments: &Arguments,
        earlier: Option<&Profile>,
    ) -> Result<Server> {
        let known =
            earlier.filter(|_| arguments.fingerprint.is_none()).and_then(|it| it.ca.as_ref());
        let read = |file: &PathBuf| {
            std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
        };
        let ca = arguments.ca.as_ref().or(known).map(read).transpose()?;
        let mut failure = anyhow::anyhow!("the context has no scheduler; name one");
        for url in urls {
            let ca = match arguments.fingerprint {
                Some(expected) => {
                    let (ca, found) = offered_ca(&url).await?;
                    ensure!(
                        found.0 == expected,
                        "the server's CA has another fingerprint; check the URL"
                    );
                    Some(ca)
                }
                None => ca.clone(),
            };
            failure = match Server::connect(&url, ca.clone()).await {
                Ok(server) => return Ok(server),
                Err(error)
                    if arguments.ca.is_none()
                        && arguments.fingerprint.is_none()
                        && is_untrusted(&error) =>
                {
                    if ca.is_some() {
                        progress::line(
                            "warning: the server's CA has changed since your last sign-in",
                        );
                    }
                    return Server::connect(&url, Some(confirm_ca(&url, error).await?)).await;
                }
                Err(error) if is_untrusted(&error) => {
                    error.context("the server has a certificate of another CA")
                }
                Err(error) => error,
            };
        }
        Err(failure)
    }

    async fn connect(url: &Url, ca: Option<String>) -> Result<Server> {
        let of_cell = ca.as_deref().and_then(|it| Trust::of_cell(it).ok());
        let trust = of_cell
            .map_or_else(|| Trust::by_name(&[ca.as_deref()], None), Ok)
            .context("cannot use the CA")?;
        let client = Client::with(&[text_of(url)], Security::Authority(&trust))?;
        // Fail before the sign-in if its token could not be sent.
        client.clone().with_token(&Credential::random(&mut rand::rng()))?;
        let facts = match client.sign_in_facts().await {
            Err(error) if error.status() == Some(404) => {
                bail!("{url} is no scheduler, or runs a release without `berth login`")
            }
            facts => facts?,
        };
        Ok(Server { url: url.clone(), ca, client, facts })
    }

    /// Runs the device flow.
    async fn sign_in(&self, endpoint: Option<String>, opens_browser: bool) -> Result<NewTokenView> {
        let provider = self.facts.provider.as_ref();
        let provider = provider
            .context("this cell has no identity provider; pass a token with --token-file")?;
        let started = self
            .client
            .start_sign_in(&Default::default())
            .await
            .context("cannot sign in now, except with --token-file")?;
        progress::line(&format!(
            "To sign in with {provider}, open this link, and confirm the code {}:",
            started.check
        ));
        progress::line(&format!("  {}", started.url));
        if opens_browser {
            // The printed link is enough.
            let _ = crate::verbs::inspect::ui::open(&started.url);
        }
        let mut request = SignInRequest::default();
        (request.secret, request.endpoint) = (started.secret, endpoint);
        let deadline = clock::now() + Duration::from_secs(started.expires_in_seconds.min(3600));
        let (mut interval, mut failures) = (started.interval_seconds.clamp(1, 60), 0);
        while clock::now() < deadline {
            tokio::time::sleep(Duration::from_secs(interval)).await;
            let view = match self.client.finish_sign_in(&request).await {
                Err(error) if failures < 3 && matches!(error.status(), None | Some(429 | 503)) => {
                    progress::line(&format!("warning: {error}"));
                    failures += 1;
                    continue;
                }
                view => view.context("cannot sign in")?,
            };
            if let Some(token) = view.token {
                if view.endpoints.len() > 1 && request.endpoint.is_none() {
                    progress::line(&format!(
                        "--endpoint selects one of: {}",
                        view.endpoints.join(", ")
                    ));
                }
                return Ok(token);
            }
            (interval, failures) = (interval + if view.slow_down { 5 } else { 0 }, 0);
        }
        bail!("the sign-in was not approved in time; run the command again")
    }

    /// Returns a context with which a request to the Docker API has succeeded.
    async fn docker_context(
        &self,
        client: &Client,
        name: &str,
        cell_ca: &str,
        host: Option<&str>,
    ) -> Result<DockerContext> {
        let own = self
            .url
            .host_str()
            .zip(self.facts.docker_port)
            .map(|(host, port)| format!("{host}:{port}"));
        let host = host.map(str::to_owned).or(own).context("the scheduler has no Docker API")?;
        let context = |host: &str, tls| {
            DockerContext::new(name.to_owned(), &self.facts.cell, host, tls)
                .with_api(&[text_of(&self.url)])
        };
        if !self.facts.docker_tls {
            ping(&format!("http://{host}"), &Trust::by_name(&[None], None)?).await?;
            progress::line(
                "warning: the Docker API has no TLS, so Docker acts as a local admin on its default endpoint",
            );
            return Ok(context(&host, Vec::new()));
        }
        let (request, key) = pki::request()?;
        let certificate = client.caller_certificate(request).await?.certificate;
        let mut failure = None;
        let by_name =
            [self.ca.clone(), Some(cell_ca.to_owned()), None].map(|ca| (host.clone(), ca));
        // The name may have a public certificate that this machine does not trust.
        let address = berth_cli_base::names::address(&host).ok();
        for (host, ca) in
            by_name.into_iter().chain(address.map(|it| (it.to_string(), Some(cell_ca.to_owned()))))
        {
            match ping(
                &format!("https://{host}"),
                &Trust::by_name(&[ca.as_deref()], Some((&certificate, &key)))?,
            )
            .await
            {
                Ok(()) => {
                    let files =
                        [("ca.pem", ca), ("cert.pem", Some(certificate)), ("key.pem", Some(key))];
                    return Ok(context(
                        &host,
                        files.into_iter().filter_map(|(name, text)| Some((name, text?))).collect(),
                    ));
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.context("no CA was tried")?)
    }
}

/// Fetches the CA certificate that a server claims. Nothing verifies it.
async fn offered_ca(url: &Url) -> Result<(String, Pin)> {
    let trust = Trust::accept_any_server()?;
    let all = Client::with(&[text_of(url)], Security::Authority(&trust))?.authority().await?;
    // The fingerprint covers only the first certificate.
    let first = all.split_inclusive("-----END CERTIFICATE-----").next().unwrap_or_default();
    Ok((format!("{first}\n"), Pin::of_pem(first).context("the server sent no CA certificate")?))
}

async fn confirm_ca(url: &Url, error: anyhow::Error) -> Result<String> {
    let (ca, pin) = offered_ca(url).await?;
    let fingerprint = hex::encode(pin.0);
    let text = format!(
        "this machine does not trust {url}. Its cell's CA has the SHA-256 fingerprint {fingerprint}"
    );
    if !std::io::stdin().is_terminal() {
        return Err(error.context(format!(
            "{text}; if that is right, pass it with --fingerprint, or pass your company's CA as --ca"
        )));
    }
    progress::line(&format!(
        "warning: {text}\nCompare it with the one that your admins publish. Is it the same? [y/N]"
    ));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(
        ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()),
        "the CA was not accepted"
    );
    Ok(ca)
}

fn is_untrusted(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some()
        && format!("{error:#}").contains("invalid peer certificate")
}

/// Accepts the console's URL too.
fn parse_url(text: &str) -> Result<Url> {
    let has_scheme = text.contains("://");
    let whole = if has_scheme { text.to_owned() } else { format!("https://{text}") };
    let url = Url::parse(&whole)
        .ok()
        .filter(|it| ["http", "https"].contains(&it.scheme()) && it.username().is_empty());
    let mut url = url.with_context(|| format!("`{text}` is not a URL; write https://HOST:PORT"))?;
    if !has_scheme && url.port().is_none() && !text.trim_end_matches('/').ends_with(":443") {
        let _has_host = url.set_port(Some(docker::API_PORT));
    }
    Ok(url)
}

fn text_of(url: &Url) -> String {
    url.origin().ascii_serialization()
}

fn name_for(url: &Url, endpoint: Option<&str>) -> String {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).replace(':', "-");
    let port = url.port().filter(|it| *it != docker::API_PORT).map(|it| it.to_string());
    let parts = [Some(host.trim_start_matches('-')), port.as_deref(), endpoint];
    Vec::from_iter(parts.into_iter().flatten()).join("-")
}

fn parse_fingerprint(text: &str) -> Result<[u8; 32], String> {
    let bytes = hex::decode(text.replace(':', "")).ok().and_then(|it| it.try_into().ok());
    bytes.ok_or_else(|| "expected 64 hex digits".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_gets_the_default_scheme_and_port_and_names_its_context() {
        for (text, expected) in [
            ("berth.example", "https://berth.example:7101 berth.example"),
            ("berth.example:443", "https://berth.example berth.example"),
            (
                "https://berth.example:8443/ui/hosts#x",
                "https://berth.example:8443 berth.example-8443",
            ),
            ("[2001:db8::1]", "https://[2001:db8::1]:7101 2001-db8--1"),
            ("http://127.0.0.1:7101", "http://127.0.0.1:7101 127.0.0.1"),
        ] {
            let url = parse_url(text).unwrap();
            assert_eq!(format!("{} {}", text_of(&url), name_for(&url, None)), expected);
        }
        for text in ["", "tcp://a:2376", "https://alice:secret@a", "a b"] {
            assert!(parse_url(text).is_err(), "{text}");
        }
    }
}
