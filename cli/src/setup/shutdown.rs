//! The hooks that run when the host is shutting down. berth-shutdown.service asks the cell to apply
//! the cluster's shutdown policy, and waits until the host runs no VMs. berth-vms.service then
//! makes any remaining VMs flush their disks and power off.

use super::systemd;
use crate::daemon::renewal::schedulers_of_node;
use crate::verbs::mobility::drain;
use anyhow::{Context, Result};
use berth_cli_base::config::{self, NodeConfig};
use berth_cli_base::progress;
use berth_client::view::ShutdownRequest;
use berth_client::{Client, WriteOptions};
use berth_wire::tls::Tls;
use std::path::Path;

/// Timeout for draining the host. Must be less than `TimeoutStopSec` of berth-shutdown.service.
const TIMEOUT_SECONDS: u32 = 14 * 60;

pub async fn run(config: &Path, flush: bool) -> Result<()> {
    if systemd::state().as_deref() != Some("stopping") {
        return Ok(());
    }
    let node: NodeConfig = config::load(config, &[])?;
    if flush {
        let warnings = berth_node::vm::flush_and_power_off(&[node.run_directory]).await?;
        warnings.iter().for_each(|warning| progress::line(&format!("warning: {warning}")));
        return Ok(());
    }
    let client = Client::new(&schedulers_of_node(&node), Some(&Tls::load(&node.tls.files())?))?;
    let (id, reboot) = (node.host_id.to_string(), is_reboot(&systemd::systemctl(&["list-jobs"])?));
    let request = ShutdownRequest { reboot, policy: None };
    let drain_status = client.shut_down_host(&id, &request, &WriteOptions::NONE).await;
    let drain_status =
        drain_status.context("cannot notify the cell; container VMs here will be powered off")?;
    drain::require_empty(&drain::await_empty(&client, drain_status, TIMEOUT_SECONDS).await?)?;
    progress::line(&format!("{} is empty", node.host_name));
    Ok(())
}

fn is_reboot(jobs: &str) -> bool {
    let mut words = jobs.split_whitespace();
    words.any(|word| ["reboot.target", "kexec.target", "soft-reboot.target"].contains(&word))
}
