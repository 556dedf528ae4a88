//! `berth volume-store`: manages the locations of an endpoint's new volumes.

use crate::verbs::connection::Connection;
use crate::verbs::delete::Owned;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, warnings};
use anyhow::{Context, Result};
use berth_cli_base::units::parse_bytes;
use berth_client::WriteOptions;
use berth_client::view::VolumeStoreRequest;
use berth_model::volume::{DEFAULT_STORE, default_store_of};
use std::net::{Ipv4Addr, SocketAddr};

/// Manage where an endpoint's new volumes are stored.
///
/// Changing a volume store does not move existing volumes.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create or change a volume store.
    #[command(after_help = "Examples:\n  \
        berth volume-store set default --endpoint default --datastore shared\n  \
        berth volume-store set default --endpoint default --cluster west --datastore west-1\n  \
        berth volume-store set fast --endpoint default --class ssd --quota 1TiB")]
    Set(StoreArguments),
    /// Delete volume stores, and keep their volumes.
    Delete(Owned),
}

#[derive(Clone, Debug, clap::Args)]
pub struct StoreArguments {
    /// Label of the store. Clients select it with the volume option VolumeStore, and get `default`
    /// without that option.
    label: String,
    /// Endpoint that owns the store.
    #[arg(long)]
    endpoint: String,
    /// Make a store labelled `default` the default only in this cluster. The store's label becomes
    /// default.CLUSTER.
    #[arg(long)]
    cluster: Option<String>,
    #[command(flatten)]
    place: StoreLocation,
    /// Folder for the volumes on the datastore [default: the endpoint's name].
    #[arg(long, conflicts_with = "nfs")]
    folder: Option<String>,
    /// Size of a volume when the client gives none [default: 1GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, conflicts_with = "nfs")]
    capacity: Option<u64>,
    /// Limit on the total size of the store's volumes, including snapshots [default: no limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, conflicts_with = "nfs")]
    quota: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

/// The location of a volume store: a datastore, a datastore class or an NFS export.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct StoreLocation {
    /// Store volumes on this datastore (name or ID).
    #[arg(long)]
    datastore: Option<String>,
    /// Store volumes on any datastore of this class, or on any datastore at all for *.
    #[arg(long)]
    class: Option<String>,
    /// Store volumes on an NFS 4 export, such as `nfs://server/path?uid=0&gid=0&vers=4.2`. uid and
    /// gid set the owner of new directories.
    #[arg(long, value_name = "URL")]
    nfs: Option<String>,
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Set(StoreArguments {
            label,
            endpoint,
            cluster,
            place: StoreLocation { datastore, class, nfs },
            folder,
            capacity: capacity_bytes,
            quota: quota_bytes,
            connection,
        }) => {
            let nfs = match nfs {
                Some(export) => Some(with_address(export).await?),
                None => None,
            };
            let request =
                VolumeStoreRequest { datastore, class, nfs, folder, capacity_bytes, quota_bytes };
            let client = connection.client()?;
            let label = match cluster {
                Some(_) if label != DEFAULT_STORE => {
                    anyhow::bail!("--cluster applies only to the store `default`")
                }
                Some(cluster) => default_store_of(&client.cluster(&cluster).await?.name),
                None => label,
            };
            let response = client.set_volume_store(&endpoint, &label, &request, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("store `{label}` was not set"))?;
            warnings::print(warnings::tiny_quota("quota", quota_bytes));
            get::print(&get::VOLUME_STORES, &view, connection.output)
        }
        Verb::Delete(owned) => {
            owned
                .delete("store", async |client, endpoint, label| {
                    client.delete_volume_store(endpoint, label, &OPTIONS).await
                })
                .await
        }
    }
}

/// Replaces the server name in an NFS export URL with its IPv4 address, because guests do not
/// resolve the name.
async fn with_address(export: String) -> Result<String> {
    let place = export.strip_prefix("nfs://").and_then(|rest| rest.split_once('/'));
    let (server, path) = place.context("--nfs: expected nfs://server/path")?;
    if server.parse::<Ipv4Addr>().is_ok() {
        return Ok(export);
    }
    let found = tokio::net::lookup_host((server, 2049)).await;
    let mut found = found.with_context(|| format!("--nfs: `{server}` has no address"))?;
    let address = found.find(SocketAddr::is_ipv4);
    let address = address.with_context(|| format!("--nfs: `{server}` has no IPv4 address"))?;
    Ok(format!("nfs://{}/{path}", address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    fn set(flags: &str) -> Option<StoreArguments> {
        let words = ["volume-store", "set", "fast", "--endpoint", "main"].into_iter();
        let line = Line::try_parse_from(words.chain(flags.split_whitespace())).ok()?;
        let Verb::Set(arguments) = line.verb else { return None };
        Some(arguments)
    }

    #[test]
    fn store_requires_exactly_one_location() {
        let fast = set("--datastore ssd-1 --folder team --capacity 20GiB --quota 1TiB").unwrap();
        assert_eq!(fast.place.datastore.as_deref(), Some("ssd-1"));
        assert_eq!((fast.folder.as_deref(), fast.capacity), (Some("team"), Some(20 << 30)));
        assert_eq!(fast.quota, Some(1 << 40));
        assert_eq!(set("--class ssd").unwrap().place.class.as_deref(), Some("ssd"));
        assert!(set("--nfs nfs://192.0.2.5/srv?uid=1000").is_some());
        for flags in [
            "",
            "--datastore ssd-1 --class ssd",
            "--nfs nfs://192.0.2.5/srv --folder team",
            "--nfs nfs://192.0.2.5/srv --capacity 1g",
            "--nfs nfs://192.0.2.5/srv --quota 1g",
        ] {
            assert!(set(flags).is_none(), "{flags}");
        }
    }

    #[tokio::test]
    async fn nfs_server_name_is_resolved_to_ipv4_address() {
        let resolve = async |export: &str| with_address(export.to_owned()).await.ok();
        let export = "nfs://192.0.2.5/srv?uid=1000";
        assert_eq!(resolve(export).await.as_deref(), Some(export));
        let local = resolve("nfs://localhost/srv/a?gid=1").await;
        assert_eq!(local.as_deref(), Some("nfs://127.0.0.1/srv/a?gid=1"));
        assert_eq!(resolve("192.0.2.5:/srv").await, None);
    }
}
