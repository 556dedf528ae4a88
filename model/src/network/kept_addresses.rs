//! A network's policy for the addresses of container VMs that are down.
//!
//! It stands among the network's options, so it is stored, shown and found again after a restore with
//! them. Does not: enforce itself; the fleet does.

use super::Network;
use serde::{Deserialize, Serialize};

/// Which addresses stay those of a container VM while it is down.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum KeptAddresses {
    /// Those that were drawn for it. What a client named, another may name too and have meanwhile.
    #[default]
    Drawn,
    /// Also the addresses and MACs that a client named: no other is made or connected with them.
    All,
}

impl KeptAddresses {
    /// The option of a network whose value is a [`Self::name`].
    pub const OPTION: &str = "berth.keep-addresses";
    /// What to tell whoever says something else.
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
    /// The fleet takes no network whose option names none.
    pub fn kept_addresses(&self) -> KeptAddresses {
        let said = self.options.get(KeptAddresses::OPTION);
        said.and_then(|name| KeptAddresses::named(name)).unwrap_or_default()
    }
}
