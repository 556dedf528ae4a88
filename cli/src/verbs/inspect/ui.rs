//! `berth ui`: opens the web console, signed in with a short-lived token.

use crate::verbs::connection::Connection;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::{progress, units};
use berth_client::Client;
use berth_client::view::{CallerView, GrantView, TokenRequest};
use berth_model::Access;
use std::process::{Command, Stdio};

/// The page that redirects to a link, relative to the home directory.
pub const PAGE: &str = ".config/berth/console.html";

/// Open the web console in a browser, signed in.
///
/// After `berth login`, the console gets the token of that login. Otherwise an admin, or the holder of a
/// certificate, gets a new token that expires. Anyone else signs in with their own token. The link contains the token, so do not share it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth ui\n  \
    berth ui --role viewer --no-browser")]
pub struct Arguments {
    /// Role of the new token: viewer, operator or admin [default: your own].
    #[arg(long, value_parser = units::parse_word::<Access>)]
    role: Option<Access>,
    /// Lifetime of the new token [default: 12h].
    #[arg(long, value_name = "DURATION", value_parser = units::parse_positive_seconds)]
    lifetime: Option<u64>,
    /// Only print the link.
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let (url, caller) = first_responding_scheduler(&client).await?;
    let token = match new_token(&client, &caller, &arguments).await {
        Ok(token) => token,
        Err(error) if arguments.role.is_some() || arguments.lifetime.is_some() => {
            return Err(
                error.context("cannot create a token; omit --role and --lifetime to use your own")
            );
        }
        Err(error) => {
            let token = match arguments.connection.credential()? {
                Some(own) => Ok(own.reveal()),
                None if caller.role == Access::Admin => Err(error),
                None => client.caller_token().await.map(|it| it.secret).map_err(Into::into),
            };
            token.context("cannot create a token for the console; pass one with --token-file")?
        }
    };
    // Put the token in the URL fragment, which browsers do not send to the server.
    let link = format!("{url}/ui/#token={token}");
    output::line(&link)?;
    if !arguments.no_browser
        && let Err(error) = open(&link)
    {
        progress::line(&format!("open the link yourself: {error:#}"));
    }
    Ok(())
}

async fn first_responding_scheduler(client: &Client) -> Result<(String, CallerView)> {
    let mut failure = anyhow::anyhow!("no scheduler is configured");
    for (url, scheduler) in client.each() {
        match scheduler.reading_stale().caller().await {
            Ok(caller) => return Ok((url.to_owned(), caller)),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

async fn new_token(client: &Client, caller: &CallerView, arguments: &Arguments) -> Result<String> {
    ensure!(caller.role == Access::Admin, "only an admin can create tokens");
    let flags = &arguments.connection;
    let has_flag = arguments.role.is_some()
        || arguments.lifetime.is_some()
        || flags.token.is_some()
        || flags.token_file.is_some();
    if !has_flag && let Some(of_login) = flags.credential()? {
        return Ok(of_login.reveal());
    }
    let request = TokenRequest {
        name: format!("console-{:08x}", rand::random::<u32>()),
        grant: GrantView::Api { role: arguments.role.unwrap_or(caller.role) },
        endpoint: caller.endpoint.clone(),
        lifetime_seconds: Some(arguments.lifetime.unwrap_or(12 * 3600)),
    };
    Ok(client.create_token(&request).await?.secret)
}

/// Opens `link` in a browser by way of a private HTML file that redirects to it. `link` contains an
/// API token, which other local users could read if it were on the browser's command line.
pub fn open(link: &str) -> Result<()> {
    let is_set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = is_set("DISPLAY").or(is_set("WAYLAND_DISPLAY")).map(|_| "xdg-open".into());
    let desktop = cfg!(target_os = "macos").then(|| "open".into()).or(desktop);
    let browser =
        is_set("BROWSER").or(desktop).context("there is no desktop, and BROWSER is not set")?;
    let file = std::env::home_dir().context("there is no home directory")?.join(PAGE);
    let link = link.replace('&', "&amp;").replace('"', "&quot;");
    let page = format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={link}\">\n");
    write_private(&file, page.as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))?;
    let mut command = Command::new(&browser);
    command.arg(&file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(drop).with_context(|| format!("cannot run {}", browser.display()))
}
