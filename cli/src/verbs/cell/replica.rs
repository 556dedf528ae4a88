//! `berth replica`: lists and changes the scheduler replicas of a cell. docs/replicas.md describes
//! the procedures.

use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result};
use berth_client::view::{MemberRole, MemberView, ReplicaRequest, ReplicasView};
use berth_client::{Client, ClientError, WriteOptions};
use std::net::SocketAddr;

/// Seconds between progress messages during a slow membership change.
const PROGRESS_SECONDS: u64 = 10;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List the replicas with their role, status and lag.
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Add a replica.
    ///
    /// First start the new scheduler with an empty data directory and without raft.peers.
    #[command(after_help = "Examples:\n  \
        berth replica add 4 192.0.2.4:7121")]
    Add {
        #[command(flatten)]
        new: NewReplica,
        #[command(flatten)]
        how: ChangeArguments,
    },
    /// Remove a replica.
    ///
    /// The replica's number cannot be reused.
    Remove {
        /// Number of the replica to remove.
        replica: u64,
        #[command(flatten)]
        how: ChangeArguments,
    },
    /// Replace a running or failed replica with a new one.
    ///
    /// First start the new scheduler as for `berth replica add`.
    #[command(after_help = "Examples:\n  \
        berth replica replace 2 4 192.0.2.4:7121")]
    Replace {
        /// Number of the replica to replace.
        old: u64,
        #[command(flatten)]
        new: NewReplica,
        #[command(flatten)]
        how: ChangeArguments,
    },
    /// Transfer leadership to a replica.
    Transfer {
        /// Number of the new leader.
        replica: u64,
        #[command(flatten)]
        how: ChangeArguments,
    },
}

/// The number and address of a replica that joins the group.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct NewReplica {
    /// Number of the new replica, as in its configuration and certificate.
    #[arg(value_name = "NEW")]
    id: u64,
    /// HOST:PORT at which other replicas reach the new replica's `raft.listen` socket.
    #[arg(value_parser = berth_cli_base::names::address)]
    address: SocketAddr,
}

/// Arguments common to all membership changes.
#[derive(Clone, Debug, clap::Args)]
pub struct ChangeArguments {
    /// Do not wait until the change is complete.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    connection: Connection,
}

impl NewReplica {
    fn request(self) -> ReplicaRequest {
        ReplicaRequest { id: self.id, address: self.address.to_string() }
    }
}

pub async fn list(client: &Client) -> Result<ReplicasView> {
    let replicas = client.replicas().await.context("cannot list the replicas")?;
    anyhow::ensure!(
        !replicas.items.is_empty(),
        "this scheduler is not a replica yet; ask another with --api"
    );
    Ok(replicas)
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::List { connection } => print(&list(&connection.client()?).await?, connection.output),
        Verb::Add { new, how } => {
            let request = new.request();
            let send_request = async |client: &Client, options: &WriteOptions| {
                client.add_replica(&request, options).await
            };
            let done = |replicas: &ReplicasView| is_settled_voter(replicas, new.id);
            change(&how, &format!("replica {} was not added", new.id), send_request, done).await
        }
        Verb::Remove { replica, how } => {
            let send_request = async |client: &Client, options: &WriteOptions| {
                client.remove_replica(replica, options).await
            };
            let done = |replicas: &ReplicasView| find(replicas, replica).is_none();
            change(&how, &format!("replica {replica} was not removed"), send_request, done).await
        }
        Verb::Replace { old, new, how } => {
            let request = new.request();
            let send_request = async |client: &Client, options: &WriteOptions| {
                client.replace_replica(old, &request, options).await
            };
            let done = |replicas: &ReplicasView| {
                is_settled_voter(replicas, new.id) && find(replicas, old).is_none()
            };
            change(&how, &format!("replica {old} was not replaced"), send_request, done).await
        }
        Verb::Transfer { replica, how } => {
            let send_request = async |client: &Client, options: &WriteOptions| {
                client.transfer_leadership(replica, options).await
            };
            let done = |replicas: &ReplicasView| replicas.leader == Some(replica);
            change(&how, &format!("replica {replica} did not become leader"), send_request, done)
                .await
        }
    }
}

/// Repeats a request to change the Raft membership until the change is complete. Repeating is safe
/// because the request is idempotent, and necessary because the scheduler that first received it
/// may be the replica being removed.
async fn change(
    how: &ChangeArguments,
    failure: &str,
    send_request: impl AsyncFn(&Client, &WriteOptions) -> Result<ReplicasView, ClientError>,
    done: impl Fn(&ReplicasView) -> bool,
) -> Result<()> {
    let client = how.connection.client()?;
    let wait_seconds = (!how.no_wait).then_some(PROGRESS_SECONDS);
    let options = WriteOptions { wait_seconds, ..WriteOptions::default() };
    loop {
        let replicas =
            with_host_reasons(send_request(&client, &options).await).context(failure.to_owned())?;
        if how.no_wait || done(&replicas) {
            return print(&replicas, how.connection.output);
        }
        berth_cli_base::progress::line(&progress_message(&replicas));
    }
}

fn find(replicas: &ReplicasView, id: u64) -> Option<&MemberView> {
    replicas.items.iter().find(|member| member.id == id)
}

fn is_settled_voter(replicas: &ReplicasView, id: u64) -> bool {
    let is_settled = replicas.items.iter().all(|member| member.role != MemberRole::Leaving);
    let role = find(replicas, id).map(|member| member.role);
    is_settled && matches!(role, Some(MemberRole::Leader | MemberRole::Voter))
}

/// Returns a progress message that explains what a pending membership change is waiting for.
fn progress_message(replicas: &ReplicasView) -> String {
    let learner = replicas.items.iter().find(|member| member.role == MemberRole::Learner);
    match learner {
        Some(MemberView { id, address, running: Some(false), .. }) => format!(
            "replica {id} is unreachable at {address}; check that it is running at that address, \
             or cancel with `berth replica remove {id}`"
        ),
        Some(MemberView { id, behind: Some(behind), .. }) => {
            format!("replica {id} is catching up: {behind} entries behind")
        }
        Some(_) | None => "waiting for the replicas to agree".to_owned(),
    }
}

fn print(replicas: &ReplicasView, format: Format) -> Result<()> {
    match format {
        Format::Table => get::print_all(&REPLICAS, replicas.items.clone(), format),
        Format::Json | Format::Yaml => output::structured(format, replicas),
    }
}

pub const REPLICAS: Columns<MemberView> = Columns {
    header: &["replica", "role", "address", "running", "behind", "replaces"],
    row,
    name: |_| "",
};

fn row(member: &MemberView) -> Vec<String> {
    let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    let running = match member.running {
        Some(true) => "yes",
        Some(false) => "no",
        None => "unknown",
    };
    vec![
        member.id.to_string(),
        format!("{:?}", member.role).to_lowercase(),
        member.address.clone(),
        running.to_owned(),
        number(member.behind),
        number(member.replaces),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, role: MemberRole) -> MemberView {
        let address = format!("192.0.2.{id}:7121");
        MemberView { id, address, role, running: Some(true), behind: Some(7), replaces: None }
    }

    fn replicas(items: Vec<MemberView>) -> ReplicasView {
        ReplicasView { leader: Some(1), items }
    }

    #[test]
    fn new_replica_counts_as_voter_only_when_no_member_is_leaving() {
        let (leader, new) = (member(1, MemberRole::Leader), member(4, MemberRole::Voter));
        let leaving = member(3, MemberRole::Leaving);
        assert!(!is_settled_voter(&replicas(vec![leader.clone(), leaving, new.clone()]), 4));
        assert!(is_settled_voter(&replicas(vec![leader.clone(), new]), 4));
        assert!(!is_settled_voter(&replicas(vec![leader, member(4, MemberRole::Learner)]), 4));
    }

    #[test]
    fn progress_message_reports_lagging_or_unreachable_learner() {
        let leader = member(1, MemberRole::Leader);
        let behind =
            progress_message(&replicas(vec![leader.clone(), member(4, MemberRole::Learner)]));
        assert_eq!(behind, "replica 4 is catching up: 7 entries behind");
        let lost = MemberView { running: Some(false), ..member(4, MemberRole::Learner) };
        let lost = progress_message(&replicas(vec![leader, lost]));
        assert!(lost.contains("192.0.2.4:7121") && lost.contains("berth replica remove 4"));
    }
}
