//! Compares a host's name and datastores with the cell's, before and after a change.

use crate::daemon::renewal::schedulers_of_node;
use anyhow::{Context, Result, bail};
use berth_cli_base::clock;
use berth_cli_base::config::{NodeConfig, Role};
use berth_client::view::{JoinCheckRequest, JoinCheckView};
use berth_client::{Client, ClientError};
use berth_node_datastore::{Datastore, DatastoreError, DatastoreOptions};
use berth_wire::tls::Tls;
use std::time::Duration;

/// The rejection of an earlier attempt is listed until the node has registered.
const REJECTION_GRACE: Duration = Duration::from_secs(10);

pub fn stream_address(node: &NodeConfig) -> String {
    node.stream_advertise.clone().unwrap_or_else(|| node.stream_listen.to_string())
}

pub fn node_client(node: &NodeConfig) -> Result<Client> {
    Ok(Client::new(&schedulers_of_node(node), Some(&Tls::load(&node.tls.files())?))?)
}

/// Returns `None` if the scheduler is of an earlier release.
pub async fn ask(
    client: &Client,
    token: Option<String>,
    host: Option<&str>,
) -> Result<Option<JoinCheckView>, ClientError> {
    let mut request = JoinCheckRequest::default();
    (request.token, request.host) = (token, host.map(str::to_owned));
    match client.check_join(&request).await {
        Err(error) if error.problem().is_some_and(|it| it.status == 404) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Fails unless the directory is the cell's datastore of that name, or can become a new one.
pub fn check_datastore(cell: &JoinCheckView, options: &DatastoreOptions) -> Result<()> {
    let (name, path) = (&options.name, options.path.display());
    let found = match Datastore::find(options) {
        Err(DatastoreError::Unmarked { .. }) => None,
        found => Some(found?.id.to_string()),
    };
    if cell.datastores.get(name).is_some_and(|id| Some(id) != found.as_ref()) {
        bail!(
            "{path} is not the cell's datastore `{name}`; mount it there. For another directory, choose another \
             name, or run `berth datastore forget {name}` if the old one is lost"
        );
    }
    Ok(())
}

/// Waits until the cell has the node at its configured address, with these datastores.
pub async fn await_node(node: &NodeConfig, datastores: &[String]) -> Result<()> {
    let (client, rejected_at) = (node_client(node)?, std::cell::OnceCell::new());
    let address = stream_address(node);
    let check = async || {
        let Some(cell) = ask(&client, None, Some(&node.host_name)).await? else {
            return Ok(client.host_drain(&node.host_id.to_string()).await.map(|_| None)?);
        };
        let host = cell.host.filter(|it| it.is_own && it.is_connected && it.address == address);
        let missing =
            match host.map(|host| datastores.iter().find(|it| !host.datastores.contains(it))) {
                Some(None) => return Ok(None),
                Some(Some(name)) => format!("it does not reach datastore {name}"),
                None => "it has not connected".to_owned(),
            };
        cell.rejection
            .filter(|_| rejected_at.get_or_init(clock::now).elapsed() > REJECTION_GRACE)
            .map(Some)
            .context(missing)
    };
    match super::init::wait("the node", Role::Node, check).await? {
        None => Ok(()),
        Some(reason) => bail!("the cell rejects this host: {reason}"),
    }
}
