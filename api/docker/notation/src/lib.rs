//! Docker's notation: translates between Docker's API types and berth's model. This crate is pure.
//!
//! It is separate from the Docker API's server, because released state stores some settings in this
//! notation, and because both APIs accept its small formats, such as image references.
//!
//! [`container`], [`image`], [`network`] and [`volume`] each parse the requests for that object and
//! render it as Docker Engine does. [`container::spec`] builds a spec from a definition.
//! The other modules parse small formats.
//!
//! Guarantees: an unrecognized value is an error that names the value.
//!
//! `fields` runs first. It lists each field of the Docker API as honoured, ignored or refused.

mod compat;
pub mod container;
pub mod dockerfile;
pub mod event;
pub mod fields;
pub mod filter;
#[cfg(test)]
pub mod fixtures;
pub mod image;
pub mod name;
pub mod network;
#[cfg(test)]
mod parsers;
pub mod service;
pub mod time;
pub mod version;
pub mod volume;

/// Expands to the text of [`POD_ADVICE`] as a literal, which `concat!` needs for a constant.
macro_rules! pod_advice {
    () => {
        "run the project in a pod with `berth compose --pod`"
    };
}
pub(crate) use pod_advice;

/// The end of each refusal or warning that does not apply to containers in a pod.
pub const POD_ADVICE: &str = pod_advice!();

/// An error in the values of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The value is invalid.
    #[error("{0}")]
    Bad(String),
    /// The value is valid but not supported yet.
    #[error("{0}")]
    NotYet(String),
    /// The value refers to an object that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The value conflicts with existing state.
    #[error("{0}")]
    Conflict(String),
}

impl Invalid {
    pub fn bad(text: impl Into<String>) -> Self {
        Invalid::Bad(text.into())
    }
}

impl From<fields::Refused> for Invalid {
    fn from(refused: fields::Refused) -> Self {
        match refused {
            fields::Refused::Never { .. } => Self::Bad(refused.to_string()),
            fields::Refused::NotYet { .. } => Self::NotYet(refused.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::container::{change, detach, request, signal, spec};
    use super::image::{reference, search};
    use super::network::{nic, ports};
    use super::volume::{capacity, mounts};
    use super::*;
    use crate::fields;
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    /// Field names from real Docker requests. The property tests use them as keys, so that their
    /// random JSON reaches the code that validates nested fields.
    const NAMES: [&str; 16] = [
        "Env",
        "Cmd",
        "Image",
        "Labels",
        "Volumes",
        "HostConfig",
        "Memory",
        "NanoCpus",
        "CpuQuota",
        "Binds",
        "Mounts",
        "ExtraHosts",
        "NetworkingConfig",
        "EndpointsConfig",
        "bridge",
        "Type",
    ];

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[ -~é\u{0}]{0,12}".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 64, 8, |inner| {
            let name = prop_oneof![
                proptest::sample::select(NAMES.to_vec()).prop_map(str::to_owned),
                "[a-z]{1,4}",
            ];
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::vec((name, inner), 0..6)
                    .prop_map(|members| Value::Object(members.into_iter().collect::<Map<_, _>>())),
            ]
        })
    }

    proptest! {
        #[test]
        fn arbitrary_create_body_does_not_panic(body in any_json()) {
            if let Ok(checked) = fields::check_container_create(body)
                && let Ok(request) = request::CreateRequest::read(checked)
                && mounts::read(&request).is_ok()
                && nic::requested_networks(&request).is_ok()
                && ports::read(&request, &[]).is_ok()
                && let Ok(wanted) = request.options()
            {
                let config = berth_model::image::ImageConfig::default();
                let _ = spec::tests::merged(wanted, config);
            }
        }

        #[test]
        fn arbitrary_text_does_not_panic_value_parsers(text in "[ -~é\u{0}]{0,40}") {
            let _ = signal::parse(&text);
            let _ = reference::parse(&text);
            let _ = name::checked(&text);
            let _ = capacity::read("capacity", &text);
            let _ = search::split_term(&text);
            let _ = time::parse_ns("since", &text);
            let _ = filter::Filters::parse(&text, &["label"]);
            let _ = detach::DetachKeys::parse(&text);
            let _ = change::apply(&mut Map::new(), std::slice::from_ref(&text));
        }
    }
}
