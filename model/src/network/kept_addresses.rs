//! A network's policy for the addresses of stopped container VMs.
//!
//! The policy is one of the network's options, so it is stored, shown and restored with them. The
//! fleet enforces it.

use super::Network;
use serde::{Deserialize, Serialize};

/// Which addresses a container VM keeps while it is stopped.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum KeptAddresses {
    /// Keep auto-assigned addresses. A static address may be used by another container meanwhile.
    #[default]
    Drawn,
    /// Keep static addresses and MACs as well as auto-assigned addresses. No other container can be
    /// created or connected with them.
    All,
}

impl KeptAddresses {
    /// The network option that selects the policy. Its value is a [`Self::name`].
    pub const OPTION: &str = "berth.keep-addresses";
    /// The accepted values of the `berth.keep-addresses` option, as listed in error messages.
    pub const ACCEPTED: &str = "drawn or all";

    pub const fn name(self) -> &'static str {
        match self {
            KeptAddresses::Drawn => "drawn",
            KeptAddresses::All => "all",
        }
    }

    pub fn named(name: &str) -> Option<KeptAddresses> {
        [KeptAddresses::Drawn, KeptAddresses::All].into_iter().find(|kept| kept.name() == name)
    }
}

impl Network {
    /// Returns the network's policy. The fleet rejects networks with an invalid option value, so
    /// the default applies only if the option is absent.
    pub fn kept_addresses(&self) -> KeptAddresses {
        let value = self.options.get(KeptAddresses::OPTION);
        value.and_then(|name| KeptAddresses::named(name)).unwrap_or_default()
    }
}
