//! The table of schedulers in a configuration, for `#[serde(with)]`.
//!
//! Keys of tables are text in every configuration format; replica ids are numbers.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub fn serialize<S: Serializer>(
    replicas: &BTreeMap<u64, SocketAddr>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let named: BTreeMap<String, String> =
        replicas.iter().map(|(id, address)| (id.to_string(), address.to_string())).collect();
    named.serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<u64, SocketAddr>, D::Error> {
    let named = BTreeMap::<String, String>::deserialize(deserializer)?;
    let parse = |(id, address): (String, String)| {
        let replica = id
            .parse()
            .map_err(|_| D::Error::custom(format!("replica id `{id}` is not a whole number")))?;
        let parsed = address.parse().map_err(|_| {
            D::Error::custom(format!(
                "address `{address}` of replica {id} must have the form `address:port`"
            ))
        })?;
        Ok((replica, parsed))
    };
    named.into_iter().map(parse).collect()
}
