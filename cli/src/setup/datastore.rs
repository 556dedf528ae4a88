//! `berth datastore add`: gives the host on this machine another datastore.

use super::configs::parse_datastore;
use super::edit::Edit;
use super::{Layout, membership, systemd};
use crate::doctor;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_cli_base::config::{NodeConfig, Role};
use berth_node_datastore::DatastoreOptions;
use std::path::PathBuf;
use toml_edit::{DocumentMut, Item, Table};

/// Add a datastore to this host.
///
/// Run this as root on each host that mounts the directory. It checks the directory, changes node.toml and
/// keeper.toml, and restarts both services. Container VMs keep running.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  berth datastore add shared=/mnt/shared")]
pub struct Arguments {
    /// The datastore's name, which is the same on every host, and its directory here.
    #[arg(value_name = "NAME=DIR", value_parser = parse_datastore)]
    datastore: (String, PathBuf),
    /// Write the configuration without restarting the services.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    layout: Layout,
}

pub async fn run(Arguments { datastore: (name, path), no_start, layout }: Arguments) -> Result<()> {
    layout.require_privileges()?;
    if !no_start {
        systemd::require()?;
    }
    let new = DatastoreOptions { name, path, ..Default::default() };
    let mut edit = Edit::prepare(&layout, |role, file| {
        if matches!(role, Role::Node | Role::Keeper) { append(file, &new) } else { Ok(()) }
    })?;
    let node = edit.after.node.clone().context("this machine is no host; see `berth join`")?;
    check(&node, &new).await.context("nothing was changed")?;
    edit.commit()?;
    if no_start {
        return output::line("restart the keeper and the node to use the datastore");
    }
    systemd::control(&["restart"], &[Role::Keeper, Role::Node])?;
    membership::await_node(&node, std::slice::from_ref(&new.name)).await?;
    output::line(&format!("host {} has datastore {}", node.host_name, new.name))
}

async fn check(node: &NodeConfig, new: &DatastoreOptions) -> Result<()> {
    let findings =
        doctor::storage::check(&NodeConfig { datastores: vec![new.clone()], ..node.clone() }, None);
    doctor::warn(&findings);
    ensure!(doctor::failures(&findings) == 0, "fix the failures above");
    let cell = membership::ask(&membership::node_client(node)?, None, None).await?;
    let cell = cell.context("this needs a newer scheduler; finish the upgrade")?;
    membership::check_datastore(&cell, new)?;
    if cell.datastores.contains_key(&new.name) {
        berth_node_datastore::expect_existing(new, &node.state_directory)?;
    }
    Ok(())
}

fn append(file: &mut DocumentMut, new: &DatastoreOptions) -> Result<()> {
    let path = new.path.to_str().context("the directory's name is not UTF-8")?;
    let mut all =
        file.remove("datastores").and_then(|it| it.into_array_of_tables().ok()).unwrap_or_default();
    let has = |table: &Table, key, value| table.get(key).and_then(Item::as_str) == Some(value);
    let present =
        all.iter().find(|it| has(it, "name", new.name.as_str())).map(|it| has(it, "path", path));
    match present {
        Some(is_same) => {
            ensure!(is_same, "this host has datastore {} in another directory", new.name)
        }
        None => all.push(Table::from_iter([("name", new.name.as_str()), ("path", path)])),
    }
    file.insert("datastores", all.into());
    Ok(())
}
