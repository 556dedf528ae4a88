//! `berth ca revoke` and `berth ca revoked`: certificates that the cell refuses before their time is
//! over.

use crate::verbs::auth::ca::RoleName;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::refused::told;
use anyhow::{Context, Result, bail};
use berth_cli_base::units;
use berth_client::view::{CertifiedRole, RevocationRequest, RevocationView};
use berth_wire::tls::{Identity, Peer, read_peer};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Have the cell refuse the certificates that a holder was given until now. What is issued later is
    /// good.
    Revoke {
        #[arg(long, value_enum)]
        role: RoleName,
        /// As it was issued for.
        #[arg(long)]
        id: String,
        /// A certificate of the same holder that stays good, and so do newer ones: revoke the old ones
        /// once their holder uses it.
        #[arg(long, value_name = "FILE")]
        keep: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show whose certificates are revoked.
    Revoked {
        #[command(flatten)]
        connection: Connection,
    },
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Revoke { role, id, keep, connection } => {
            let issued_until_ms = keep.map(|file| before(&file, role, &id)).transpose()?;
            let request = RevocationRequest { role: certified(role), id, issued_until_ms };
            let revoked = told(connection.client()?.revoke_certificates(&request).await)
                .context("nothing was revoked")?;
            match connection.output {
                Format::Table => output::line(&format!(
                    "certificates of {} that were issued until {} are refused",
                    name(&revoked),
                    units::time(revoked.issued_until_ms)
                )),
                format @ (Format::Json | Format::Yaml) => output::structured(format, &revoked),
            }
        }
        Verb::Revoked { connection } => {
            let revoked = told(connection.client()?.revocations().await)?;
            match connection.output {
                Format::Table => {
                    let header = ["holder", "issued until", "forgotten"];
                    output::table(&header, revoked.items.iter().map(row).collect())
                }
                format @ (Format::Json | Format::Yaml) => output::structured(format, &revoked),
            }
        }
    }
}

/// The last moment before this certificate was issued.
fn before(file: &Path, role: RoleName, id: &str) -> Result<u64> {
    let Peer { identity, issued_at_ms } = read_peer(file).context("nothing was revoked")?;
    let holder = Identity::new(identity.cell.as_str(), role.role(), id);
    if identity != holder {
        bail!("nothing was revoked: {} is of {identity}, and not of {holder}", file.display());
    }
    issued_at_ms.checked_sub(1).with_context(|| {
        format!("nothing was revoked: {} does not say when it was issued", file.display())
    })
}

fn row(one: &RevocationView) -> Vec<String> {
    vec![name(one), units::time(one.issued_until_ms), units::time(one.ends_at_ms)]
}

fn name(one: &RevocationView) -> String {
    let role = match one.role {
        CertifiedRole::Scheduler => "scheduler",
        CertifiedRole::Node => "node",
        CertifiedRole::Keeper => "keeper",
        CertifiedRole::Switch => "switch",
        CertifiedRole::Client => "client",
        CertifiedRole::Endpoint => "endpoint",
    };
    format!("{role} {}", one.id)
}

const fn certified(role: RoleName) -> CertifiedRole {
    match role {
        RoleName::Scheduler => CertifiedRole::Scheduler,
        RoleName::Node => CertifiedRole::Node,
        RoleName::Keeper => CertifiedRole::Keeper,
        RoleName::Switch => CertifiedRole::Switch,
        RoleName::Client => CertifiedRole::Client,
        RoleName::Endpoint => CertifiedRole::Endpoint,
    }
}
