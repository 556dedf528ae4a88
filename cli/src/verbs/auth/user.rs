//! `berth user`: lists credentials by holder, and removes a holder.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::{Context, Result};
use berth_cli_base::units;
use berth_client::view::CredentialView;

/// List and remove the holders of certificates and tokens.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List the valid certificates and tokens.
    ///
    /// A certificate from `berth ca issue` or from an earlier release appears at its first use.
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Revoke all certificates and tokens of a user.
    #[command(after_help = "Examples:\n  berth user remove alice")]
    Remove {
        /// Name of the holder.
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::List { connection } => {
            let all = connection.client()?.credentials().await?.items;
            if connection.output == Format::Table {
                table(&all)
            } else {
                output::structured(connection.output, &all)
            }
        }
        Verb::Remove { name, connection } => {
            let removed = connection
                .client()?
                .remove_user(&name)
                .await
                .context("the user was not removed")?;
            if connection.output != Format::Table {
                return output::structured(connection.output, &removed);
            }
            output::line("Revoked:")?;
            table(&removed.revoked)?;
            if !removed.to_review.is_empty() {
                output::line(&format!(
                    "\nStill valid. If {name} has a copy, use `berth token revoke` or `berth ca revoke`:"
                ))?;
                table(&removed.to_review)?;
            }
            Ok(())
        }
    }
}

fn table(all: &[CredentialView]) -> Result<()> {
    let row = |it: CredentialView| {
        let role = it.role.map(|it| it.name().to_owned()).unwrap_or_default();
        let expires = it.expires_at_ms.map_or("never".to_owned(), units::time);
        vec![
            it.holder.unwrap_or_default(),
            it.kind,
            it.name,
            role,
            it.endpoint,
            it.creator.unwrap_or_default(),
            units::time(it.created_at_ms),
            expires,
        ]
    };
    output::table(
        &["holder", "kind", "name", "role", "scope", "creator", "created", "expires"],
        all.iter().cloned().map(row).collect(),
    )
}
