//! The driver options of a new network (`docker network create --opt`).
//!
//! Guarantees: an option of Docker's bridge driver is refused if ignoring it would give containers
//! other addresses, interfaces or access than requested. Other options that berth does not
//! implement cause a warning, because Docker Engine ignores unknown options too.

use crate::{Invalid, POD_ADVICE};
use berth_model::command::NewNetwork;
use berth_model::network::{KeptAddresses, MTU, Trust};
use std::collections::BTreeMap;

pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Docker's network option for inter-container communication. If it is `false`, containers on the
/// network can reach each other only on published ports.
pub const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";
const IPV6_OPTION: &str = "com.docker.network.enable_ipv6";

/// The prefix of berth's own options, which include the keys that are hidden from clients.
const OWN_PREFIX: &str = "berth.";
const DOCKER_PREFIX: &str = "com.docker.network.";

/// The settings that a network's options select.
pub struct NetworkOptions {
    pub mtu: u16,
    pub trust: Trust,
    pub ipv6: bool,
}

/// The treatment of an option that is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    Honoured,
    Ignored,
}

/// Validates the options of a network. `KeptAddresses::OPTION` is validated but not returned.
pub fn read(options: &BTreeMap<String, String>, internal: bool) -> Result<NetworkOptions, Invalid> {
    let mut settings = NetworkOptions { mtu: MTU, trust: Trust::Open, ipv6: false };
    for (option, value) in options {
        match option.as_str() {
            MTU_OPTION => settings.mtu = read_mtu(value)?,
            ICC_OPTION => {
                let is_open = boolean(option, value)?;
                settings.trust = if is_open { Trust::Open } else { Trust::Published };
            }
            IPV6_OPTION => settings.ipv6 = boolean(option, value)?,
            KeptAddresses::OPTION => {
                KeptAddresses::named(value).ok_or_else(|| {
                    Invalid::bad(format!("invalid value for {option}: {value:?}; use auto or all"))
                })?;
            }
            _ => {
                check(option, value, internal)?;
            }
        }
    }
    Ok(settings)
}

/// Returns a warning that names the options of a validated network that have no effect.
pub fn ignored_options_warning(new: &NewNetwork) -> Option<String> {
    let mut ignored = Vec::new();
    for (option, value) in &new.options {
        // Frames between hosts are always encrypted.
        let is_setting = [MTU_OPTION, ICC_OPTION, IPV6_OPTION].contains(&option.as_str())
            || (option == "encrypted" && super::is_overlay(&new.options));
        if !is_setting && check(option, value, new.internal) == Ok(Treatment::Ignored) {
            ignored.push(option);
        }
    }
    (!ignored.is_empty()).then(|| format!("options {ignored:?} have no effect in berth"))
}

/// Checks an option that selects no setting.
fn check(option: &str, value: &str, internal: bool) -> Result<Treatment, Invalid> {
    if option.starts_with(OWN_PREFIX) {
        return Err(Invalid::bad(format!(
            "unknown network option {option:?}; berth's only network option is {}",
            KeptAddresses::OPTION
        )));
    }
    let honoured_if = |is_met: bool, reason: &str| {
        if is_met {
            return Ok(Treatment::Honoured);
        }
        Err(Invalid::bad(format!("network option {option}={value:?} is refused: {reason}")))
    };
    let always_proxied = || {
        format!(
            "outbound connections always use an address of the host; block them with --internal, \
             use a container network, or {POD_ADVICE}"
        )
    };
    match option.strip_prefix(DOCKER_PREFIX).unwrap_or_default() {
        "enable_ipv4" => honoured_if(
            boolean(option, value)?,
            &format!("every network has IPv4; leave the option out, or {POD_ADVICE}"),
        ),
        "container_iface_prefix" => honoured_if(
            matches!(value, "" | "eth"),
            &format!("interfaces are named eth0, eth1 and so on; use these names, or {POD_ADVICE}"),
        ),
        // The remaining options of the bridge driver concern the host's interface, outbound
        // connections and published ports. An internal network has none of these.
        _ if internal => Ok(Treatment::Ignored),
        "bridge.enable_ip_masquerade" => honoured_if(boolean(option, value)?, &always_proxied()),
        "bridge.inhibit_ipv4" => honoured_if(!boolean(option, value)?, &always_proxied()),
        "host_ipv4" | "host_ipv6" => honoured_if(
            false,
            "each host chooses the source address of outbound connections; leave the option out, \
             or use a container network",
        ),
        "bridge.host_binding_ipv4" => honoured_if(
            value == "0.0.0.0",
            "a network has no default address for published ports; give the address with each \
             port, as in -p 127.0.0.1:8080:80",
        ),
        "bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6" if value != "nat-unprotected" => {
            honoured_if(
                value == "nat",
                "the gateway always translates addresses; use nat, --internal for an isolated \
                 network, or a container network for routed addresses",
            )
        }
        _ => Ok(Treatment::Ignored),
    }
}

fn read_mtu(value: &str) -> Result<u16, Invalid> {
    let wanted: u32 = value.parse().map_err(|_| Invalid::bad(format!("invalid MTU: {value:?}")))?;
    u16::try_from(wanted).ok().filter(|wanted| *wanted <= MTU).ok_or_else(|| {
        Invalid::bad(
            "a network's MTU is at most 1400, because frames between hosts are encrypted; leave \
             the option out",
        )
    })
}

/// Parses a boolean in any spelling that Docker Engine accepts.
fn boolean(option: &str, value: &str) -> Result<bool, Invalid> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(Invalid::bad(format!("invalid value for {option}: {value:?}; use true or false"))),
    }
}
