//! `berth ca`: manages the certificate authority (CA) of a cell by hand. `berth init` and `berth
//! up` create their own CA.

use crate::verbs::auth::revocation;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_model::CellId;
use berth_wire::pki::{Authority, ISSUED_DAYS};
use berth_wire::tls::{Identity, Role};
use clap::{Subcommand, ValueEnum};
use std::path::{Path, PathBuf};

/// Manage the certificate authority and its certificates.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create the certificate authority (CA) for a new cell.
    #[command(after_help = "Examples:\n  \
        berth ca init --directory pki")]
    Init {
        /// Directory in which to store ca.pem and ca.key.
        #[arg(long, value_name = "DIR", default_value = "pki")]
        directory: PathBuf,
        /// ID of the cell [default: a random ID].
        #[arg(long)]
        cell: Option<CellId>,
    },
    /// Issue a certificate.
    ///
    /// Writes ROLE-ID.pem and ROLE-ID.key, and replaces existing files of those names.
    #[command(after_help = "Examples:\n  \
        berth ca issue --role client --id alice --days 30\n  \
        berth ca issue --role scheduler --id 1 --name s1.example")]
    Issue {
        /// CA directory created by `berth ca init`.
        #[arg(long, value_name = "DIR", default_value = "pki")]
        directory: PathBuf,
        /// Role of the certificate. A client is an admin of the cell. An endpoint is an operator of
        /// that endpoint only.
        #[arg(long, value_enum)]
        role: RoleName,
        /// Certificate subject: the replica number of a scheduler, the host ID (host-…) of a node,
        /// keeper or switch, the name of an endpoint, or any name for a client.
        #[arg(long)]
        id: String,
        /// DNS name or IP address that clients such as curl and Prometheus connect to (repeatable).
        #[arg(long = "name", value_name = "NAME")]
        names: Vec<String>,
        /// With --role endpoint: the person or program that gets the certificate.
        #[arg(long, value_name = "NAME")]
        holder: Option<String>,
        /// Validity in days, at most 825. Use a short validity for people.
        #[arg(long, default_value_t = ISSUED_DAYS, value_parser = parse_validity)]
        days: u32,
        /// Output directory [default: the CA directory].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    Rotate(super::rotation::Arguments),
    Share(super::sharing::Arguments),
    #[command(flatten)]
    Cell(revocation::Verb),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    Scheduler,
    Node,
    Keeper,
    Switch,
    Client,
    Endpoint,
    Monitor,
}

impl RoleName {
    pub const fn role(self) -> Role {
        match self {
            RoleName::Scheduler => Role::Scheduler,
            RoleName::Node => Role::Node,
            RoleName::Keeper => Role::Keeper,
            RoleName::Switch => Role::Switch,
            RoleName::Client => Role::Client,
            RoleName::Endpoint => Role::Endpoint,
            RoleName::Monitor => Role::Monitor,
        }
    }
}

pub fn parse_validity(text: &str) -> Result<u32, String> {
    let days = berth_cli_base::units::parse_days(text)?;
    if days <= ISSUED_DAYS { Ok(days) } else { Err(format!("at most {ISSUED_DAYS} days")) }
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Init { directory, cell } => {
            let cell = cell.unwrap_or_else(|| CellId::random(&mut rand::rng()));
            let authority = Authority::create(&cell.to_string(), &directory)?;
            output::line(&format!(
                "created the certificate authority of {} in {}; keep ca.key secret",
                authority.cell(),
                directory.display()
            ))
        }
        Verb::Issue { directory, role, id, names, holder, days, out } => {
            ensure!(
                holder.is_none() || role == RoleName::Endpoint,
                "--holder needs --role endpoint; the holder of a client certificate is its --id"
            );
            require_authority(&directory)?;
            let authority =
                Authority::load(&directory)?.issuing_for(days).for_holder(holder.as_deref());
            check_id(role, &id)?;
            let identity = Identity::new(authority.cell(), role.role(), id.as_str());
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let stem = format!("{}-{id}", role.role());
            let files = authority.issue_files(
                &identity,
                &names,
                out.as_ref().unwrap_or(&directory),
                &stem,
            )?;
            output::line(&format!(
                "issued {identity}: {} and {}",
                files.certificate.display(),
                files.key.display()
            ))
        }
        Verb::Share(arguments) => super::sharing::run(arguments).await,
        Verb::Cell(cell_verb) => revocation::run(cell_verb).await,
        Verb::Rotate(arguments) => super::rotation::run(arguments).await,
    }
}

pub(super) fn require_authority(directory: &Path) -> Result<()> {
    ensure!(
        directory.join("ca.pem").exists(),
        "{} contains no certificate authority; pass the cell's CA directory with --directory, or \
         create a CA for a new cell with `berth ca init`",
        directory.display()
    );
    Ok(())
}

/// Validates `--id` before a certificate is issued: TLS peers must be able to parse the id as the
/// replica number or host id that `role` requires.
fn check_id(role: RoleName, id: &str) -> Result<()> {
    match role {
        RoleName::Scheduler => id
            .parse::<u64>()
            .ok()
            .filter(|number| *number > 0 && number.to_string() == id)
            .map(drop)
            .with_context(|| format!("--id {id}: a scheduler's ID is its replica number")),
        RoleName::Node | RoleName::Keeper | RoleName::Switch => id
            .parse::<berth_model::HostId>()
            .map(drop)
            .context("--id: a node, keeper or switch uses the ID of its host"),
        RoleName::Client | RoleName::Endpoint | RoleName::Monitor => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(verb: Verb) -> Result<()> {
        actix_rt::System::new().block_on(super::run(verb))
    }

    #[test]
    fn ca_issues_certificates_for_each_role_and_rejects_malformed_ids() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("pki");
        run(Verb::Init { directory: directory.clone(), cell: None }).unwrap();
        let issue = |role, id: &str| {
            run(Verb::Issue {
                directory: directory.clone(),
                role,
                id: id.to_owned(),
                names: vec!["127.0.0.1".to_owned()],
                holder: None,
                days: 1,
                out: None,
            })
        };
        issue(RoleName::Scheduler, "1").unwrap();
        issue(RoleName::Client, "alice").unwrap();
        issue(RoleName::Endpoint, "team").unwrap();
        issue(RoleName::Node, "h1").unwrap_err();
        for id in ["first", "0", "01", "+1"] {
            issue(RoleName::Scheduler, id).unwrap_err();
        }
        assert!(directory.join("scheduler-1.pem").exists());
        run(Verb::Init { directory: directory.clone(), cell: None }).unwrap_err();
    }
}
