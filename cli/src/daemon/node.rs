//! `berth node`: the host agent. Container VMs keep running when it exits.

use super::renewal::{self, Issuer};
use super::{Arguments, ShutdownSignal, raise_open_files};
use anyhow::{Context, Result};
use berth_cli_base::config::{self, NodeConfig};
use berth_wire::tls::Tls;

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut shutdown = ShutdownSignal::listen()?;
    raise_open_files();
    let config: NodeConfig = config::load(&arguments.config, &arguments.set)?;
    let (settings, files) = (config.clone().validate()?, config.tls.files());
    let tls = Tls::load(&files).context("cannot load the certificate")?;
    let issuer = async move || Issuer::Schedulers(renewal::schedulers_of_node(&config));
    actix_rt::spawn(renewal::keep_renewed(tls.clone(), files, issuer));
    berth_node::run_with(settings, tls, async move { shutdown.received().await })
        .await
        .context("the node failed")
}
