//! `berth ca revoke` and `berth ca revoked`: revoke certificates before they expire, and list the
//! revocations.

use crate::verbs::auth::ca::RoleName;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::{progress, units};
use berth_client::view::{
    CertifiedRole, MonitorRevocationRequest, RevocationRequest, RevocationView,
};
use berth_wire::tls::{Identity, Peer, read_peer};
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Revoke all certificates issued to a subject so far.
    ///
    /// Certificates issued later are valid.
    #[command(after_help = "Examples:\n  \
        berth ca revoke --role client --id alice")]
    Revoke {
        /// Role of the certificate subject.
        #[arg(long, value_enum)]
        role: RoleName,
        /// ID of the certificate subject, as given to `berth ca issue`.
        #[arg(long)]
        id: String,
        /// Keep this certificate of the subject and newer ones, and revoke only older ones. Use
        /// this after the subject has switched to it.
        #[arg(long, value_name = "FILE")]
        keep: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the revocations.
    Revoked {
        #[command(flatten)]
        connection: Connection,
    },
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Revoke { role, id, keep, connection } => {
            let issued_until_ms =
                keep.as_ref().map(|file| cutoff_before_certificate(file, role, &id)).transpose()?;
            let client = connection.client()?;
            let (user, known) = (id.clone(), client.credentials().await.map(|it| it.items));
            let (subject, revoked) = (
                format!("{} {id}", role.role()),
                match certified_role(role) {
                    Some(role) => client
                        .revoke_checked(&RevocationRequest { role, id, issued_until_ms })
                        .await
                        .map(|it| (it.result.issued_until_ms, json!(it))),
                    None => client
                        .revoke_monitor_checked(&MonitorRevocationRequest { id, issued_until_ms })
                        .await
                        .map(|it| (it.result.issued_until_ms, json!(it))),
                },
            );
            let (until, view) = with_host_reasons(revoked).context("nothing was revoked")?;
            if let Some(warning) = view["warning"].as_str() {
                // The cell forgets a deleted host, and lists no certificates until its upgrade is complete.
                ensure!(role != RoleName::Client || known.is_err(), "{warning}");
                progress::line(&format!("warning: {warning}"));
            }
            if role == RoleName::Client
                && known
                    .iter()
                    .flatten()
                    .any(|it| it.kind != "certificate" && it.holder.as_ref() == Some(&user))
            {
                progress::line(&format!(
                    "warning: {user} still holds tokens; `berth user remove {user}` revokes them"
                ));
            }
            match connection.output {
                Format::Table if view["warning"].is_string() => output::line(&format!(
                    "stored a revocation of {subject}, which matches nothing known"
                )),
                Format::Table => {
                    let kept = keep.map_or(String::new(), |file| {
                        format!(
                            "; {} was issued at that time, and its key stays valid",
                            file.display()
                        )
                    });
                    output::line(&format!(
                        "revoked the certificates of {subject} issued up to {}{kept}",
                        units::time(until)
                    ))
                }
                format @ (Format::Json | Format::Yaml) => output::structured(format, &view),
            }
        }
        Verb::Revoked { connection } => {
            let revoked = with_host_reasons(connection.client()?.revocations().await)?;
            match connection.output {
                Format::Table => {
                    let header = ["subject", "issued until", "expires"];
                    let monitors = revoked.monitors.iter().map(|one| {
                        vec![
                            format!("monitor {}", one.id),
                            units::time(one.issued_until_ms),
                            units::time(one.ends_at_ms),
                        ]
                    });
                    output::table(&header, revoked.items.iter().map(row).chain(monitors).collect())
                }
                format @ (Format::Json | Format::Yaml) => output::structured(format, &revoked),
            }
        }
    }
}

/// Returns the time 1 ms before the certificate in `file` was issued. Revoking all certificates
/// issued up to that time leaves this certificate valid.
fn cutoff_before_certificate(file: &Path, role: RoleName, id: &str) -> Result<u64> {
    let Peer { identity, issued_at_ms, .. } = read_peer(file).context("nothing was revoked")?;
    let subject = Identity::new(identity.cell.as_str(), role.role(), id);
    if identity != subject {
        bail!("nothing was revoked: {} belongs to {identity}, not to {subject}", file.display());
    }
    issued_at_ms
        .checked_sub(1)
        .with_context(|| format!("nothing was revoked: {} has no issue time", file.display()))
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

/// Maps a role to its API type. Returns `None` for monitors, which are revoked through a separate
/// API call.
const fn certified_role(role: RoleName) -> Option<CertifiedRole> {
    Some(match role {
        RoleName::Scheduler => CertifiedRole::Scheduler,
        RoleName::Node => CertifiedRole::Node,
        RoleName::Keeper => CertifiedRole::Keeper,
        RoleName::Switch => CertifiedRole::Switch,
        RoleName::Client => CertifiedRole::Client,
        RoleName::Endpoint => CertifiedRole::Endpoint,
        RoleName::Monitor => return None,
    })
}
