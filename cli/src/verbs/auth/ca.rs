//! `berth ca`: the cell's certificate authority, for cells that `berth up` did not make.

use crate::verbs::auth::revocation;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_model::CellId;
use berth_wire::pki::{Authority, ISSUED_DAYS, rotation};
use berth_wire::tls::{Identity, Role};
use clap::{Subcommand, ValueEnum};
use std::path::{Path, PathBuf};

/// Make a cell's certificate authority, issue and revoke certificates, replace the authority.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Make a new authority for a new cell.
    Init {
        /// Where ca.pem and ca.key are kept.
        #[arg(long, value_name = "DIR", default_value = "pki")]
        directory: PathBuf,
        /// Id of the cell [default: a fresh one].
        #[arg(long)]
        cell: Option<CellId>,
    },
    /// Issue a certificate as ROLE-ID.pem and ROLE-ID.key, in place of an older one.
    Issue {
        /// The directory that `berth ca init` made.
        #[arg(long, value_name = "DIR", default_value = "pki")]
        directory: PathBuf,
        /// A client is an admin of the cell, an endpoint an operator of that endpoint alone.
        #[arg(long, value_enum)]
        role: RoleName,
        /// Replica number of a scheduler; id of a host (host-…); name of an endpoint; any name for a
        /// client.
        #[arg(long)]
        id: String,
        /// DNS names and addresses that curl or Prometheus will use; may be given several times.
        #[arg(long = "name", value_name = "NAME")]
        names: Vec<String>,
        /// How long it is valid; keep it short for people.
        #[arg(long, default_value_t = ISSUED_DAYS, value_parser = parse_validity)]
        days: u32,
        /// Where the files go [default: the directory of the authority].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Replace the authority without an outage: once to begin, and with --finish once every process
    /// has the new ca.pem and a new certificate.
    Rotate {
        /// The directory that `berth ca init` made.
        #[arg(long, value_name = "DIR", default_value = "pki")]
        directory: PathBuf,
        /// End the trust in the old authority.
        #[arg(long)]
        finish: bool,
    },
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
                "made the authority of {} in {}; keep ca.key secret",
                authority.cell(),
                directory.display()
            ))
        }
        Verb::Issue { directory, role, id, names, days, out } => {
            require_authority(&directory)?;
            let authority = Authority::load(&directory)?.issuing_for(days);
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
        Verb::Cell(asked) => revocation::run(asked).await,
        Verb::Rotate { directory, finish: false } => {
            require_authority(&directory)?;
            let authority = rotation::begin(&directory)?;
            output::line(&format!(
                "{} has a new authority and trusts the old one still; now issue new certificates, \
                 carry them and ca.pem to every process, restart one after the other, then `berth \
                 ca rotate --finish`",
                authority.cell()
            ))
        }
        Verb::Rotate { directory, finish: true } => {
            let authority = rotation::finish(&directory)?;
            output::line(&format!(
                "{} trusts its new authority alone, wherever this ca.pem is; carry it to every \
                 process and restart one after the other",
                authority.cell()
            ))
        }
    }
}

fn require_authority(directory: &Path) -> Result<()> {
    ensure!(
        directory.join("ca.pem").exists(),
        "{} holds no authority: name the cell's with --directory, or make one for a new cell with \
         `berth ca init`",
        directory.display()
    );
    Ok(())
}

/// The other end reads the id as a number or a host id; better refused here than there.
fn check_id(role: RoleName, id: &str) -> Result<()> {
    match role {
        RoleName::Scheduler => id
            .parse::<u64>()
            .ok()
            .filter(|number| *number > 0 && number.to_string() == id)
            .map(drop)
            .with_context(|| format!("--id {id}: a scheduler's id is its replica number, as 1")),
        RoleName::Node | RoleName::Keeper | RoleName::Switch => id
            .parse::<berth_model::HostId>()
            .map(drop)
            .context("--id: a process of a host has that host's id"),
        RoleName::Client | RoleName::Endpoint => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(verb: Verb) -> Result<()> {
        actix_rt::System::new().block_on(super::run(verb))
    }

    #[test]
    fn an_authority_issues_for_each_role_and_refuses_ids_that_nobody_could_read() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("pki");
        run(Verb::Init { directory: directory.clone(), cell: None }).unwrap();
        let issue = |role, id: &str| {
            run(Verb::Issue {
                directory: directory.clone(),
                role,
                id: id.to_owned(),
                names: vec!["127.0.0.1".to_owned()],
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
        let rotate = |finish| run(Verb::Rotate { directory: directory.clone(), finish });
        rotate(true).unwrap_err();
        rotate(false).unwrap();
        rotate(true).unwrap();
    }

    #[test]
    fn whoever_names_no_authority_is_told_how_to_get_one() {
        let directory = tempfile::tempdir().unwrap().path().join("pki");
        let error = run(Verb::Rotate { directory, finish: false }).unwrap_err().to_string();
        assert!(error.contains("--directory") && error.contains("berth ca init"), "{error}");
    }
}
