//! `berth token`: who may ask the API for what, and which machines may join the cell.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::refused::told;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::units::parse_positive_seconds;
use berth_cli_base::{pages, units};
use berth_client::view::{GrantView, TokenRequest, TokenView};
use berth_model::{Access, HostId};

/// Make, list and revoke tokens.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Make a token and print its secret, this once.
    Create(Create),
    /// Show tokens, without their secrets.
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Revoke a token: from then on every scheduler refuses it.
    Revoke {
        /// Name or id.
        #[arg(value_name = "TOKEN")]
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Unique in the cell; says whose it is.
    name: String,
    /// What its holder may do.
    #[arg(long, value_enum, required_unless_present = "join")]
    role: Option<Role>,
    /// Over this endpoint alone [default: the whole cell].
    #[arg(long, conflicts_with = "join")]
    endpoint: Option<String>,
    /// Not for the API: for `berth join` on a new machine.
    #[arg(long, value_enum, conflicts_with = "role")]
    join: Option<Process>,
    /// With --join node: machines that may join with it [default: 1].
    #[arg(long, requires = "join", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    uses: Option<u32>,
    /// With --join node: for this host, whose certificate was lost.
    #[arg(long, requires = "join")]
    host: Option<HostId>,
    /// With --join scheduler: number of the replica.
    #[arg(long, requires = "join", value_parser = clap::value_parser!(u64).range(1..))]
    replica: Option<u64>,
    /// How long it lasts: 10m, 2h, 30d [default: one hour to join, else until it is revoked].
    #[arg(long, value_name = "TIME", value_parser = parse_positive_seconds)]
    expires: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Role {
    /// Looks, and asks what would be.
    Viewer,
    /// Runs container VMs, holds places, takes hosts in and out of service.
    Operator,
    /// All that, and policies, endpoints and tokens.
    Admin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Process {
    Node,
    Scheduler,
}

/// Whoever adds machines does so now.
pub const JOIN_SECONDS: u64 = 3600;

impl Create {
    fn request(&self) -> Result<TokenRequest> {
        let grant = match (self.join, self.role) {
            (None, Some(role)) => {
                // clap asks for no `--join` beside a flag that excludes it.
                ensure!(
                    self.uses.is_none() && self.host.is_none() && self.replica.is_none(),
                    "--uses, --host and --replica go with --join"
                );
                GrantView::Api { role: role.access() }
            }
            (None, None) => bail!("say what the token is for: --role or --join"),
            (Some(Process::Node), _) => {
                ensure!(self.replica.is_none(), "--replica goes with --join scheduler");
                let host = self.host.map(|host| host.to_string());
                GrantView::JoinNode { host, uses: self.uses.unwrap_or(1) }
            }
            (Some(Process::Scheduler), _) => {
                ensure!(
                    self.host.is_none() && self.uses.is_none(),
                    "--host and --uses go with --join node; a scheduler's token is for one replica"
                );
                let replica = self.replica.context("--join scheduler needs --replica NUMBER")?;
                GrantView::JoinScheduler { replica }
            }
        };
        let lifetime_seconds = self.expires.or(self.join.map(|_| JOIN_SECONDS));
        let (name, endpoint) = (self.name.clone(), self.endpoint.clone());
        Ok(TokenRequest { name, grant, endpoint, lifetime_seconds })
    }
}

impl Role {
    const fn access(self) -> Access {
        match self {
            Role::Viewer => Access::Viewer,
            Role::Operator => Access::Operator,
            Role::Admin => Access::Admin,
        }
    }
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Create(create) => {
            let request = create.request()?;
            let answer = create.connection.client()?.create_token(&request).await;
            let made = told(answer).context("the token was not created")?;
            if let Some(process) = create.join.filter(|_| create.host.is_none()) {
                let role = if process == Process::Scheduler { " --scheduler" } else { "" };
                berth_cli_base::progress::line(&format!(
                    "on the new machine, run: berth join SCHEDULER:7101{role} --token TOKEN"
                ));
            }
            match create.connection.output {
                // Alone, so that it can go straight into a file.
                Format::Table => output::line(&made.secret),
                format @ (Format::Json | Format::Yaml) => output::structured(format, &made),
            }
        }
        Verb::List { connection } => {
            let client = connection.client()?;
            let mut tokens = pages::all(async |query| client.tokens(&query).await).await?;
            tokens.sort_by(|a, b| a.name.cmp(&b.name));
            match connection.output {
                Format::Table => {
                    let header = ["name", "for", "over", "expires", "id"];
                    output::table(&header, tokens.iter().map(row).collect())
                }
                format @ (Format::Json | Format::Yaml) => output::structured(format, &tokens),
            }
        }
        Verb::Revoke { name, connection } => {
            told(connection.client()?.revoke_token(&name).await)
                .with_context(|| format!("`{name}` was not revoked"))?;
            output::line(&format!("{name} revoked"))
        }
    }
}

fn row(token: &TokenView) -> Vec<String> {
    let grant = match &token.grant {
        GrantView::Api { role } => role.name().to_owned(),
        GrantView::JoinNode { host: None, uses } => format!("{uses} new nodes"),
        GrantView::JoinNode { host: Some(host), .. } => format!("node of {host}"),
        GrantView::JoinScheduler { replica } => format!("scheduler {replica}"),
    };
    let expires = token.expires_at_ms.map_or("never".to_owned(), units::time);
    let over = token.meta.endpoint.clone();
    vec![token.name.clone(), grant, over, expires, token.id.clone()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    fn grant(flags: &str) -> Option<GrantView> {
        let words = ["token", "create", "name"].into_iter().chain(flags.split(' '));
        let Verb::Create(create) = Line::try_parse_from(words).ok()?.verb else { return None };
        create.request().ok().map(|request| request.grant)
    }

    #[test]
    fn a_flag_that_the_token_could_not_honour_is_refused() {
        let nodes = |uses| Some(GrantView::JoinNode { host: None, uses });
        assert_eq!(grant("--join node"), nodes(1));
        assert_eq!(grant("--join node --uses 40"), nodes(40));
        let scheduler = GrantView::JoinScheduler { replica: 4 };
        assert_eq!(grant("--join scheduler --replica 4"), Some(scheduler));
        for flags in [
            "--join scheduler",
            "--join node --replica 4",
            "--join scheduler --replica 4 --uses 2",
            "--role viewer --uses 2",
        ] {
            assert_eq!(grant(flags), None, "{flags}");
        }
    }
}
