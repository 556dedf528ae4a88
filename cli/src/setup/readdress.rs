//! `berth readdress`: replaces IP addresses in everything that this machine stores about the cell.

use super::edit::Edit;
use super::{Layout, context, init, membership, root, systemd};
use crate::daemon::{peer_addresses, renewal};
use crate::doctor::Machine;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_cli_base::config::{Role, SchedulerConfig, names};
use berth_cli_base::progress;
use berth_client::Client;
use berth_node::session::SCHEDULERS;
use berth_wire::tls::{Tls, TlsFiles};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use toml_edit::visit_mut::VisitMut;
use toml_edit::{DocumentMut, Formatted};

/// The keys with addresses of the cell's machines.
const KEYS: [&str; 11] = [
    "api",
    "docker",
    "raft",
    "nodes",
    "join",
    "renewal",
    "schedulers",
    "stream_listen",
    "stream_advertise",
    "metrics_listen",
    "tunnel",
];

/// Follow a change of IP addresses.
///
/// Run this as root on a machine that has a new address. It changes the configuration and the certificates, and
/// restarts the services. Container VMs keep running. If all schedulers have moved, run it on every machine, with all
/// changes.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  berth readdress 192.0.2.9\n  \
    berth readdress 192.0.2.1=198.51.100.1 192.0.2.2=198.51.100.2")]
pub struct Arguments {
    /// The new address of this machine, or the old and the new address of any machine.
    #[arg(value_name = "[OLD=]NEW", required = true, value_parser = parse_change)]
    changes: Vec<(Option<IpAddr>, IpAddr)>,
    /// Only write the files. Stop the services first.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    layout: Layout,
}

/// New addresses, by old address.
struct Moves(BTreeMap<IpAddr, IpAddr>);

fn parse_change(text: &str) -> Result<(Option<IpAddr>, IpAddr), String> {
    let (old, new) = text.split_once('=').map_or((None, text), |(old, new)| (Some(old), new));
    let new = Some(names::ip(new)?)
        .filter(|it| !it.is_unspecified())
        .ok_or("other machines cannot connect to that address")?;
    Ok((old.map(names::ip).transpose()?, new))
}

pub async fn run(Arguments { changes, no_start, layout }: Arguments) -> Result<()> {
    layout.require_privileges()?;
    let own = own_addresses(&Edit::prepare(&layout, |_, _| Ok(()))?.before);
    ensure!(!own.is_empty(), "this machine is in no cell; see `berth join`");
    let only = own.first().copied().filter(|_| own.len() == 1);
    let moves: Option<_> = changes.iter().map(|(old, new)| Some((old.or(only)?, *new))).collect();
    let moves = Moves(moves.context("this machine uses several addresses; pass OLD=NEW")?);
    ensure!(moves.0.len() == changes.len(), "an old address is given twice");
    // Repeating the command must change nothing more.
    ensure!(
        moves.0.iter().all(|(old, new)| old == new || !moves.0.contains_key(new)),
        "an address is both old and new; change them in separate steps"
    );
    let mut edit = Edit::prepare(&layout, |_, file| {
        moves.change(file);
        Ok(())
    })?;
    let new = own_addresses(&edit.after);
    for ip in &new {
        UdpSocket::bind((*ip, 0)).with_context(|| {
            format!(
                "nothing was changed; give this machine the address {ip} first, or pass its new one"
            )
        })?;
        ensure!(
            own.contains(ip) || !ip.is_loopback() || own.iter().all(IpAddr::is_loopback),
            "other machines cannot reach {ip}"
        );
    }
    if edit.is_empty() {
        progress::line("the configuration files need no change");
    }
    if no_start {
        moves.commit(&mut edit)?;
        return init::print_commands(&layout, &layout.roles());
    }
    systemd::require()?;
    // The keeper has no address, and its leases prevent a failover meanwhile.
    let roles = Vec::from_iter(layout.roles().into_iter().filter(|it| *it != Role::Keeper));
    systemd::control(&["stop"], &roles)?;
    let committed = moves.commit(&mut edit);
    systemd::control(&["enable", "--now", "berth.target"], &roles).and(committed)?;
    if let Some(scheduler) = &edit.after.scheduler {
        let urls = await_scheduler(scheduler).await?;
        if root::scheduler(&layout).is_err() {
            certify(Role::Scheduler, &scheduler.tls.files(), scheduler.docker.listen.ip(), &urls)
                .await;
            await_scheduler(scheduler).await?;
        }
        context::for_operator(&layout).await;
        progress::line("update the DNS records and the Docker contexts that have the old address");
    }
    if let Some(node) = &edit.after.node {
        membership::await_node(node, &[]).await?;
        certify(
            Role::Node,
            &node.tls.files(),
            node.metrics_listen.ip(),
            &renewal::schedulers_of_node(node),
        )
        .await;
    }
    output::line(&format!(
        "this machine is in the cell at {}",
        Vec::from_iter(new.iter().map(IpAddr::to_string)).join(" and ")
    ))
}

fn own_addresses(machine: &Machine) -> BTreeSet<IpAddr> {
    let scheduler =
        machine.scheduler.iter().map(|it| it.nodes.advertise.unwrap_or(it.nodes.listen));
    scheduler
        .chain(
            machine
                .node
                .iter()
                .map(|it| membership::stream_address(it).parse().unwrap_or(it.stream_listen)),
        )
        .map(|it| it.ip())
        .collect()
}

async fn await_scheduler(config: &SchedulerConfig) -> Result<Vec<String>> {
    let client = Client::new(&[root::url(config)], Some(&Tls::load(&config.tls.files())?))?;
    let advice = "most schedulers must be running this release, and no `raft.peers` may have the old address";
    init::wait("the scheduler", Role::Scheduler, async || {
        client.signing().await.map(|it| it.api).context(advice)
    })
    .await
}

/// Has a scheduler add `ip` to the certificate. The cell itself works without it.
async fn certify(role: Role, files: &TlsFiles, ip: IpAddr, urls: &[String]) {
    let renewed = async {
        let tls = Tls::load(files)?;
        let is_named = || berth_wire::pki::names_in(&tls.certificate()).contains(&ip.to_string());
        if ip.is_loopback() || ip.is_unspecified() || is_named() {
            return Ok(());
        }
        renewal::renew_at(&tls, files, urls, true).await?;
        ensure!(is_named(), "this machine's connections do not come from {ip}");
        systemd::control(&["restart"], &[role])
    };
    if let Err(error) = renewed.await {
        progress::line(&format!(
            "warning: Docker and Prometheus refuse the {role} until it has a certificate from \
             `berth ca issue --name {ip}`: {error:#}"
        ));
    }
}

impl Moves {
    fn follow(&self, address: &mut SocketAddr) {
        address.set_ip(self.0.get(&address.ip()).copied().unwrap_or(address.ip()));
    }

    fn change(mut self: &Self, file: &mut DocumentMut) {
        file.iter_mut()
            .filter(|(key, _)| KEYS.contains(&key.get()))
            .for_each(|(_, item)| self.visit_item_mut(item));
    }

    fn commit(&self, edit: &mut Edit) -> Result<()> {
        if let Some(config) = &edit.after.scheduler {
            let mut all = peer_addresses::load(&config.data);
            all.values_mut().for_each(|it| self.follow(it));
            all.extend(
                (!config.raft.listen.ip().is_unspecified())
                    .then_some((config.replica, config.raft.listen)),
            );
            peer_addresses::store(&config.data, &all)
                .context("cannot store the schedulers' addresses")?;
        }
        if let Some(node) = &edit.after.node
            && let Some(mut known) = SCHEDULERS.load(&node.state_directory)?
        {
            known.addresses.values_mut().for_each(|it| self.follow(it));
            SCHEDULERS.store(&node.state_directory, &known)?;
        }
        edit.commit()
    }
}

impl VisitMut for &Moves {
    fn visit_string_mut(&mut self, value: &mut Formatted<String>) {
        let rest = value.value().trim_start_matches("https://");
        let new = if let Ok(mut address) = rest.parse() {
            self.follow(&mut address);
            address.to_string()
        } else {
            let Some(ip) = rest.parse().ok().and_then(|it| self.0.get(&it)) else { return };
            ip.to_string()
        };
        let mut changed = Formatted::new(value.value().replace(rest, &new));
        changed.decor_mut().clone_from(value.decor());
        *value = changed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_addresses_of_the_cell_change_and_comments_stay() {
        let text = |ip: &str, host: &str| {
            format!(
                "api = [\"https://{host}:1\", \"https://192.0.2.11:1\"] # a\ntunnel = \"{host}:2\" # b\n\
             [join]\nnames = [\"{ip}\"]\n[fence]\nh1 = [\"192.0.2.1\"]\n"
            )
        };
        let mut file: DocumentMut = text("192.0.2.1", "192.0.2.1").parse().unwrap();
        Moves([("192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap())].into())
            .change(&mut file);
        assert_eq!(file.to_string(), text("2001:db8::1", "[2001:db8::1]"));
    }
}
