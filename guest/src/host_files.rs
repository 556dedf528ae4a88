//! The files that Docker mounts over those of the image: /etc/hostname, /etc/hosts and
//! /etc/resolv.conf.

use crate::error::{AgentError, ErrorContext as _};
use crate::root::HOST_FILES;
use berth_model::guest::{GuestNics, GuestSpec};
use std::fmt::Write as _;
use std::fs;

/// File names under /etc.
pub const NAMES: [&str; 3] = ["hostname", HOSTS, RESOLVER];
const HOSTS: &str = "hosts";
const RESOLVER: &str = "resolv.conf";

/// The last contents written to /etc/hosts and /etc/resolv.conf, which depend on the container's
/// networks.
pub struct HostFiles {
    /// The container's own names, as listed in /etc/hosts.
    names: String,
    /// The lines of /etc/hosts that precede the container's own addresses.
    preamble: String,
    hosts: String,
    resolver: String,
}

impl HostFiles {
    /// Writes the files to the directory from which [`crate::container`] mounts them.
    pub fn write(spec: &GuestSpec, nics: Option<&GuestNics>) -> Result<HostFiles, AgentError> {
        let names = if spec.domain_name.is_empty() {
            spec.hostname.clone()
        } else {
            format!("{}.{} {}", spec.hostname, spec.domain_name, spec.hostname)
        };
        let preamble = preamble(&spec.extra_hosts);
        let hosts = nics.map_or_else(|| preamble.clone(), |nics| hosts(&preamble, &names, nics));
        let resolver = nics.map(resolver).unwrap_or_default();
        write("hostname", &format!("{}\n", spec.hostname))?;
        write(HOSTS, &hosts)?;
        write(RESOLVER, &resolver)?;
        crate::resolver::forward_to(nics.map_or(&[], |nics| &nics.dns))?;
        Ok(HostFiles { names, preamble, hosts, resolver })
    }

    /// Updates the files and the DNS forwarder after the container's NICs have changed.
    pub fn update(&mut self, nics: &GuestNics) -> Result<(), AgentError> {
        crate::resolver::forward_to(&nics.dns)?;
        let hosts = hosts(&self.preamble, &self.names, nics);
        rewrite(HOSTS, &mut self.hosts, hosts)?;
        rewrite(RESOLVER, &mut self.resolver, resolver(nics))
    }
}

/// Rewrites a file in place, because it is bind-mounted. A file that the container has modified is
/// left unchanged.
fn rewrite(name: &str, last_written: &mut String, content: String) -> Result<(), AgentError> {
    let path = format!("{HOST_FILES}/{name}");
    // Compare lengths before contents to see whether the container has modified the file: it may
    // have made the file too large to read into memory.
    let same_length =
        fs::metadata(&path).is_ok_and(|found| found.len() == last_written.len() as u64);
    let is_unmodified = || fs::read(&path).is_ok_and(|found| found == last_written.as_bytes());
    if *last_written != content && same_length && is_unmodified() {
        write(name, &content)?;
        *last_written = content;
    }
    Ok(())
}

fn write(name: &str, content: &str) -> Result<(), AgentError> {
    let path = format!("{HOST_FILES}/{name}");
    fs::write(&path, content).during(|| format!("write {path}"))
}

fn preamble(extra_hosts: &[(String, String)]) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n\
         ::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::\tip6-localnet\n\
         ff00::\tip6-mcastprefix\n\
         ff02::1\tip6-allnodes\n\
         ff02::2\tip6-allrouters\n",
    );
    for (name, address) in extra_hosts {
        let _never_fails = writeln!(text, "{address}\t{name}");
    }
    text
}

fn hosts(preamble: &str, names: &str, nics: &GuestNics) -> String {
    let mut text = preamble.to_owned();
    for nic in &nics.nics {
        let _never_fails = writeln!(text, "{}\t{names}", nic.address);
        if let Some((address, _)) = nic.address6 {
            let _never_fails = writeln!(text, "{address}\t{names}");
        }
    }
    text
}

fn resolver(nics: &GuestNics) -> String {
    let mut text = String::new();
    for server in &nics.dns {
        let _never_fails = writeln!(text, "nameserver {server}");
    }
    if !nics.dns_search.is_empty() {
        let _never_fails = writeln!(text, "search {}", nics.dns_search.join(" "));
    }
    if !nics.dns_options.is_empty() {
        let _never_fails = writeln!(text, "options {}", nics.dns_options.join(" "));
    }
    text
}
