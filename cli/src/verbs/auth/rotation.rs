//! `berth ca rotate`: replaces the CA, and finishes only when that locks no machine out.

use super::ca::require_authority;
use crate::verbs::connection::Connection;
use crate::verbs::output;
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::{pages, progress};
use berth_wire::link::LinkError;
use berth_wire::pki::rotation;
use berth_wire::tls::{Role, Tls};
use futures_util::{StreamExt as _, stream};
use std::path::{Path, PathBuf};

const PARALLEL_CHECKS: usize = 200;
const LISTED_MAX: usize = 20;

/// Replace the certificate authority without an outage.
///
/// Run this once to create the new CA. When every process has the new ca.pem and a new
/// certificate, run it again with --finish.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// CA directory created by `berth ca init`.
    #[arg(long, value_name = "DIR", default_value = "pki")]
    directory: PathBuf,
    /// Stop trusting the old CA. If a cell is selected, each scheduler and node must show a new
    /// certificate.
    #[arg(long)]
    finish: bool,
    /// Finish without that check. A process with an old certificate is then locked out.
    #[arg(long, requires = "finish")]
    force: bool,
    #[command(flatten)]
    connection: Connection,
}

/// A scheduler or node, as the cell lists it.
struct Process {
    title: String,
    role: Role,
    /// The ID in its certificate.
    id: String,
    address: String,
}

pub async fn run(Arguments { directory, finish, force, connection }: Arguments) -> Result<()> {
    require_authority(&directory)?;
    if !finish {
        return output::line(&format!(
            "{} has a new CA and still trusts the old one; issue new certificates, copy them and \
             ca.pem to every process, restart the processes one at a time, give every user a new \
             certificate with `berth context create` on this machine, then run `berth ca rotate \
             --finish`",
            rotation::begin(&directory)?.cell()
        ));
    }
    if !force {
        check_cell(&directory, &connection).await?;
    }
    output::line(&format!(
        "the new ca.pem of {} trusts only the new CA; copy it to every process and restart the \
         processes one at a time. Users' older certificates then stop working. Back up this \
         directory again",
        rotation::finish(&directory)?.cell()
    ))
}

async fn check_cell(directory: &Path, connection: &Connection) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let tls = Tls::load(&rotation::after_finish(directory, scratch.path())?)?;
    let listed = processes(connection, &tls.identity().cell).await;
    // The machine of an offline CA has no connection to the cell.
    if listed.is_err() && !connection.names_cell()? {
        progress::line(
            "warning: no cell is selected, so no process was checked; one \
             with an old certificate is locked out once others have the new ca.pem",
        );
        return Ok(());
    }
    let listed = listed.context(
        "cannot list the cell's machines; select the cell with --context or --api, or skip the \
         check with --force",
    )?;
    let checks = stream::iter(&listed).map(|it| obstacle(&tls, it)).buffered(PARALLEL_CHECKS);
    let found = Vec::from_iter(checks.collect::<Vec<_>>().await.into_iter().flatten());
    ensure!(
        found.is_empty(),
        "finishing could lock out {} of {} processes:\n  {}\neach must run with a new \
         certificate, and be reachable from this machine; remove a lost machine from the cell, or \
         skip the check with --force",
        found.len(),
        listed.len(),
        found[..found.len().min(LISTED_MAX)].join("\n  ")
    );
    Ok(())
}

async fn processes(connection: &Connection, cell: &str) -> Result<Vec<Process>> {
    let client = connection.client()?;
    let found = client.cell().await?.cell;
    ensure!(found == cell, "the connection leads to {found}, but this is the CA of {cell}");
    let schedulers = client.replicas().await?.items.into_iter().map(|it| Process {
        title: format!("scheduler {}", it.id),
        role: Role::Scheduler,
        id: it.id.to_string(),
        address: it.address,
    });
    let hosts = pages::all(async |query| client.hosts(&query).await).await?;
    let nodes = hosts.into_iter().map(|it| Process {
        title: format!("the node of {} ({})", it.name, it.id),
        role: Role::Node,
        id: it.id,
        address: it.stream_address,
    });
    Ok(schedulers.chain(nodes).collect())
}

/// Asks the running process, because a certificate that was issued may not be installed or loaded.
async fn obstacle(tls: &Tls, Process { title, role, id, address }: &Process) -> Option<String> {
    let Ok(socket) = address.parse() else { return Some(format!("{title} has no address")) };
    Some(match tls.connect(socket, *role).await {
        Ok((_, found)) if found.id == *id => return None,
        Ok((_, found)) => format!("{title} is not at {address}, where {found} answers"),
        Err(LinkError::Handshake(why)) => {
            format!("{title} shows no certificate of the new CA at {address}: {why}")
        }
        Err(why) => format!("{title} does not answer at {address}: {:#}", anyhow!(why)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::pki::Authority;
    use berth_wire::tls::Identity;

    fn rotate(directory: &Path, finish: bool, force: bool) -> Result<()> {
        let mut connection = Connection::from_environment()?;
        // Nothing can listen on port 0.
        connection.api = vec!["http://127.0.0.1:0".to_owned()];
        let arguments = Arguments { directory: directory.to_owned(), finish, force, connection };
        actix_rt::System::new().block_on(run(arguments))
    }

    #[test]
    fn rotation_of_an_unreachable_cell_finishes_only_by_force() {
        let directory = tempfile::tempdir().unwrap();
        let error = |finish| rotate(directory.path(), finish, false).unwrap_err().to_string();
        assert!(error(false).contains("--directory") && error(false).contains("berth ca init"));
        Authority::create("cell-1", directory.path()).unwrap();
        rotate(directory.path(), true, true).unwrap_err();
        rotate(directory.path(), false, false).unwrap();
        assert!(error(true).contains("--force"));
        rotate(directory.path(), true, true).unwrap();
    }

    #[tokio::test]
    async fn only_the_listed_process_with_a_new_certificate_is_no_obstacle() {
        let (directory, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let issue = |authority: Authority, stem| {
            let identity = Identity::new("cell-1", Role::Scheduler, "1");
            Tls::load(&authority.issue_files(&identity, &[], directory.path(), stem).unwrap())
        };
        let old = issue(Authority::create("cell-1", directory.path()).unwrap(), "old").unwrap();
        let new = issue(rotation::begin(directory.path()).unwrap(), "new").unwrap();
        let files = rotation::after_finish(directory.path(), scratch.path()).unwrap();
        let tls = Tls::load(&files).unwrap();
        let check = async |server: &Tls, id: &str| {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let process =
                Process { title: "it".into(), role: Role::Scheduler, id: id.into(), address };
            let serve = async {
                server.accept(listener.accept().await.unwrap().0, &[Role::Scheduler]).await
            };
            tokio::join!(obstacle(&tls, &process), serve).0
        };
        assert_eq!(check(&new, "1").await, None);
        assert!(check(&new, "2").await.unwrap().starts_with("it is not at"));
        assert!(check(&old, "1").await.unwrap().contains("no certificate of the new CA"));
    }
}
