//! `berth switch`.

use super::{Arguments, ShutdownSignal, raise_open_files};
use anyhow::{Context, Result};
use berth_cli_base::config::{self, SwitchConfig};

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut shutdown = ShutdownSignal::listen()?;
    raise_open_files();
    let config: SwitchConfig = config::load(&arguments.config, &arguments.set)?;
    berth_node_switch::run(config, async move { shutdown.received().await })
        .await
        .context("the switch failed")
}
