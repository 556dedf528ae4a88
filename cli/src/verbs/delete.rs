//! Deletes the objects that Docker clients create, and checks what `berth delete` with several words means.

use super::connection::Connection;
use super::rejection::with_host_reasons;
use super::{default_endpoint, output, several};
use anyhow::{Context, Result, bail};
use berth_client::{ClientError, WriteOptions};
use clap::{ArgMatches, FromArgMatches as _};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ImageVerb {
    /// Delete images, as `docker rmi` does.
    Delete {
        /// References or IDs of the images.
        #[arg(required = true)]
        images: Vec<String>,
        /// Endpoint that owns them [default: your own, the only one, or `default`].
        #[arg(long)]
        endpoint: Option<String>,
        /// Delete an image that has several references, or that stopped containers use.
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum EndpointNetworkVerb {
    /// Delete networks that have no container VMs.
    Delete(Owned),
}

/// Objects of one endpoint.
#[derive(Clone, Debug, clap::Args)]
pub struct Owned {
    /// Names of the objects.
    #[arg(required = true)]
    names: Vec<String>,
    /// Endpoint that owns them [default: your own, the only one, or `default`].
    #[arg(long)]
    endpoint: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

impl Owned {
    /// Calls `delete` with the endpoint and each name. `kind` is the noun for errors.
    pub async fn delete(
        self,
        kind: &str,
        delete: impl AsyncFn(&berth_client::Client, &str, &str) -> Result<(), ClientError>,
    ) -> Result<()> {
        let client = self.connection.client()?;
        let endpoint = default_endpoint::or_default(&client, self.endpoint).await?;
        let one = async |name: &str| {
            with_host_reasons(delete(&client, &endpoint, name).await).with_context(|| {
                format!("{kind} `{name}` of endpoint {endpoint} was not deleted")
            })?;
            output::line(&format!("{name} deleted"))
        };
        several::each(&self.names, one).await
    }
}

pub async fn images(verb: ImageVerb) -> Result<()> {
    let ImageVerb::Delete { images, endpoint, force, connection } = verb;
    let owned = Owned { names: images, endpoint, connection };
    owned
        .delete("image", async |client, endpoint, name| {
            client.delete_image(name, Some(endpoint), force).await
        })
        .await
}

/// Deletes the volumes that `berth volume show` would show for these names.
pub async fn volumes(names: &[String], connection: &Connection) -> Result<()> {
    let client = connection.client()?;
    let one = async |name: &str| {
        let failed = || format!("volume `{name}` was not deleted");
        let volume = client.volume(name).await.with_context(failed)?;
        let deleted =
            client.delete_volume(&volume.meta.endpoint, &volume.id, &WriteOptions::NONE).await;
        with_host_reasons(deleted).with_context(failed)?;
        output::line(&format!("{name} deleted"))
    };
    several::each(names, one).await
}

pub async fn endpoint_networks(
    EndpointNetworkVerb::Delete(owned): EndpointNetworkVerb,
) -> Result<()> {
    let options = &WriteOptions::NONE;
    owned
        .delete("network", async |client, endpoint, name| {
            client.delete_endpoint_network(endpoint, name, options).await
        })
        .await
}

/// The first of several words after `berth delete`, which is either a kind or a container VM.
pub struct FirstWord {
    pub word: String,
    /// Whether the command line was parsed with the word as a kind.
    pub is_kind: bool,
    pub matches: ArgMatches,
}

impl FirstWord {
    /// Fails unless the word has exactly one of the two meanings. A mistyped kind must not delete the
    /// container VMs that are named after it.
    pub async fn check(self) -> Result<()> {
        let FirstWord { word, is_kind, matches } = self;
        let connection = match matches.ids().any(|id| id == "output") {
            true => Connection::from_arg_matches(&matches)?,
            false => Connection::from_environment()?,
        };
        let advice = "write the noun first, as in `berth volume delete NAME` or `berth container delete NAME`";
        let exists = match connection.client()?.container_vm(&word).await {
            Ok(_) => true,
            Err(error) => match error.problem().map(|it| it.status) {
                Some(404) => false,
                Some(409) => true,
                _ => bail!(
                    "nothing was deleted: cannot look for a container VM `{word}`: {error}; {advice}"
                ),
            },
        };
        match (crate::grammar::nouns::named(&word).is_some(), exists) {
            (true, true) => bail!(
                "nothing was deleted: `{word}` is both a kind and the name of a container VM; {advice}"
            ),
            (false, false) => {
                bail!("nothing was deleted: `{word}` is neither a kind nor a container VM")
            }
            (true, false) if !is_kind => bail!("nothing was deleted; {advice}"),
            (true, false) | (false, true) => Ok(()),
        }
    }
}
