//! `berth token`: manages API tokens and join tokens.

use crate::verbs::connection::Connection;
use crate::verbs::get::Columns;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::several;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::units;
use berth_cli_base::units::parse_positive_seconds;
use berth_client::view::{GrantView, TokenRequest, TokenView};
use berth_model::auth::credentials::{CREATOR_LABEL, HOLDER_LABEL};
use berth_model::{Access, HostId};

/// Create, list and revoke API and join tokens.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create a token and print its secret.
    ///
    /// The secret is shown only once.
    #[command(after_help = "Examples:\n  \
        berth token create ci --role operator --endpoint default --expires 30d\n  \
        berth token create new-hosts --join node --uses 10\n  \
        berth token create scheduler-4 --join scheduler --replica 4")]
    Create(Create),
    /// Revoke tokens on all schedulers.
    Revoke {
        /// Names or IDs of the tokens.
        #[arg(value_name = "TOKEN", required = true)]
        names: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the token, unique in its endpoint.
    name: String,
    /// Role that the token grants in the API.
    #[arg(long, value_enum, required_unless_present = "join")]
    role: Option<Role>,
    /// Person or program that gets the token. `berth user remove` revokes it [default: you].
    #[arg(long, value_name = "NAME")]
    holder: Option<String>,
    /// Limit the token to this endpoint [default: the whole cell].
    #[arg(long, conflicts_with = "join")]
    endpoint: Option<String>,
    /// Create a token for `berth join` instead of the API.
    #[arg(long, value_enum, conflicts_with = "role")]
    join: Option<Process>,
    /// With --join node: number of machines that can join with the token, 1 to 10000 [default: 1].
    #[arg(long, requires = "join", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    uses: Option<u32>,
    /// With --join node: ID of an existing host that has lost its certificate.
    #[arg(long, requires = "join")]
    host: Option<HostId>,
    /// With --join scheduler: number of the new replica [default: the next free one].
    #[arg(long, requires = "join", value_parser = clap::value_parser!(u64).range(1..))]
    replica: Option<u64>,
    /// Lifetime, such as 10m, 2h or 30d [default: 1h for a join token, otherwise until revoked].
    #[arg(long, value_name = "TIME", value_parser = parse_positive_seconds)]
    expires: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Role {
    /// Read objects and run what-if queries.
    Viewer,
    /// Also run container VMs, reserve capacity, and take hosts in and out of service.
    Operator,
    /// Also manage policies, endpoints and tokens.
    Admin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Process {
    Node,
    Scheduler,
}

/// The default lifetime of a join token. It is short because machines join right away.
pub const JOIN_SECONDS: u64 = 3600;

impl Create {
    fn request(&self) -> Result<TokenRequest> {
        let grant = match (self.join, self.role) {
            (None, Some(role)) => {
                // Check here that the join-only flags are absent: clap skips their `requires =
                // "join"` if `--role` is present, because `--role` conflicts with `--join`.
                ensure!(
                    self.uses.is_none() && self.host.is_none() && self.replica.is_none(),
                    "--uses, --host and --replica require --join"
                );
                GrantView::Api { role: role.access() }
            }
            (None, None) => bail!("pass either --role or --join"),
            (Some(Process::Node), _) => {
                ensure!(self.replica.is_none(), "--replica requires --join scheduler");
                let host = self.host.map(|host| host.to_string());
                GrantView::JoinNode { host, uses: self.uses.unwrap_or(1) }
            }
            (Some(Process::Scheduler), _) => {
                ensure!(
                    self.host.is_none() && self.uses.is_none(),
                    "--host and --uses require --join node; a scheduler token is for one replica"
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
        Verb::Create(mut create) => {
            let client = create.connection.client()?;
            if create.join == Some(Process::Scheduler) && create.replica.is_none() {
                create.replica =
                    Some(client.signing().await.context("pass --replica")?.next_replica);
            }
            let response =
                client.create_token_for(create.holder.as_deref(), &create.request()?).await;
            let created = with_host_reasons(response).context("the token was not created")?;
            if let Some(process) = create.join.filter(|_| create.host.is_none()) {
                let role = if process == Process::Scheduler { " --scheduler" } else { "" };
                berth_cli_base::progress::line(&format!(
                    "on the new machine, run: berth join SCHEDULER:7101{role} --token TOKEN"
                ));
            }
            match create.connection.output {
                // Print only the secret, so that the output can be redirected to a token file.
                Format::Table => output::line(&created.secret),
                format @ (Format::Json | Format::Yaml) => output::structured(format, &created),
            }
        }
        Verb::Revoke { names, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                with_host_reasons(client.revoke_token(name).await)
                    .with_context(|| format!("`{name}` was not revoked"))?;
                output::line(&format!("{name} revoked"))
            };
            several::each(&names, one).await
        }
    }
}

pub const TOKENS: Columns<TokenView> = Columns {
    header: &["name", "role", "scope", "expires", "id", "holder", "creator"],
    row,
    name: |token| &token.name,
};

fn row(token: &TokenView) -> Vec<String> {
    let grant = match &token.grant {
        GrantView::Api { role } => role.name().to_owned(),
        GrantView::JoinNode { host: None, uses } => format!("{uses} new nodes"),
        GrantView::JoinNode { host: Some(host), .. } => format!("node of {host}"),
        GrantView::JoinScheduler { replica } => format!("scheduler {replica}"),
    };
    let expires = token.expires_at_ms.map_or("never".to_owned(), units::time);
    let scope = token.meta.endpoint.clone();
    let [holder, creator] = [HOLDER_LABEL, CREATOR_LABEL]
        .map(|it| token.meta.labels.get(it).cloned().unwrap_or_default());
    vec![token.name.clone(), grant, scope, expires, token.id.clone(), holder, creator]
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
    fn flags_that_do_not_fit_token_kind_are_rejected() {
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
