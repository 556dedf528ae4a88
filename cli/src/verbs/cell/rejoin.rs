//! `berth host rejoin`: returns this host to the right incarnation of its cell.

use crate::verbs::output;
use anyhow::{Context, Result};
use berth_cli_base::config::{self, NodeConfig};
use berth_wire::tls::Tls;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Make this host follow a scheduler that it refuses.
///
/// Use this if a reinstalled machine created a second cell with the same ID, and the host moved
/// there. Run it on the host, and then restart the node. Its VMs keep running.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  berth host rejoin 192.0.2.2:7131")]
pub struct Arguments {
    /// The `nodes.listen` address of a scheduler of the right cell.
    #[arg(value_name = "ADDRESS:PORT", value_parser = config::names::address)]
    scheduler: SocketAddr,
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "/etc/berth/node.toml")]
    config: PathBuf,
}

pub async fn run(Arguments { scheduler, config }: Arguments) -> Result<()> {
    let node: NodeConfig = config::load(&config, &[])?;
    let tls = Tls::load(&node.tls.files()).context("cannot load the node's certificate")?;
    let order = berth_node::session::order_rejoin(&tls, scheduler, &node.state_directory).await;
    output::line(match order.context("nothing was changed")? {
        true => "the node rejoins at its next start; run `systemctl restart berth-node`",
        false => {
            "this host accepts that scheduler already; if it does not connect, see `berth doctor`"
        }
    })
}
