//! `berth keeper`.

use super::{Arguments, ShutdownSignal};
use anyhow::{Context, Result};
use berth_cli_base::config::{self, KeeperConfig};

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut shutdown = ShutdownSignal::listen()?;
    let config: KeeperConfig = config::load(&arguments.config, &arguments.set)?;
    berth_node::keeper::run(config, async move { shutdown.received().await })
        .await
        .context("the keeper failed")
}
