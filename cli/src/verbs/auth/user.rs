//! `berth user`: removes the holder of credentials.

use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use crate::verbs::several;
use anyhow::{Context, Result};
use berth_cli_base::units;
use berth_client::view::CredentialView;

/// Show and remove the holders of certificates and tokens.
///
/// `berth user list` shows the valid certificates and tokens. A certificate from `berth ca issue` or from an
/// earlier release appears at its first use.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Let removed users sign in again.
    Allow {
        /// Names of the holders.
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Revoke all certificates and tokens of users, and refuse their sign-ins.
    #[command(after_help = "Examples:\n  berth user delete alice")]
    Remove {
        /// Names of the holders.
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

pub const CREDENTIALS: Columns<CredentialView> = Columns {
    header: &["holder", "kind", "name", "role", "scope", "creator", "created", "expires"],
    row: |it| {
        vec![
            it.holder.clone().unwrap_or_default(),
            it.kind.clone(),
            it.name.clone(),
            it.role.map(|it| it.name().to_owned()).unwrap_or_default(),
            it.endpoint.clone(),
            it.creator.clone().unwrap_or_default(),
            if it.kind == "removed" { String::new() } else { units::time(it.created_at_ms) },
            it.expires_at_ms.map_or("never".to_owned(), units::time),
        ]
    },
    name: |_| "",
};

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Remove { names, connection } => remove(&names, &connection).await,
        Verb::Allow { names, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                client.allow_user(name).await?;
                output::line(&format!("{name} may sign in again"))
            };
            several::each(&names, one).await
        }
    }
}

async fn remove(names: &[String], connection: &Connection) -> Result<()> {
    let client = connection.client()?;
    let one = async |name: &str| {
        let removed = client.remove_user(name).await;
        let removed = removed.with_context(|| format!("user `{name}` was not removed"))?;
        if connection.output != Format::Table {
            return output::structured(connection.output, &removed);
        }
        if removed.revoked.is_empty() {
            output::line(&format!("{name} had no valid credential."))?;
        } else {
            output::line("Revoked:")?;
            get::print_all(&CREDENTIALS, removed.revoked, Format::Table)?;
        }
        if !removed.to_review.is_empty() {
            output::line(&format!(
                "\nStill valid. If {name} has a copy, use `berth token revoke` or `berth ca revoke`:"
            ))?;
            get::print_all(&CREDENTIALS, removed.to_review, Format::Table)?;
        }
        match removed.refuses_sign_in {
            Some(true) => {
                output::line(&format!("\n{name} cannot sign in until `berth user allow {name}`."))?
            }
            Some(false) => output::line(&format!(
                "\nNobody has signed in as {name}. The person may have another name at the identity provider, and \
                 can still sign in under that; remove them there too."
            ))?,
            None => {}
        }
        Ok(())
    };
    several::each(names, one).await
}
