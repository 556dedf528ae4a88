//! The fields of BuildKit's gRPC messages that the endpoint reads or replaces.
//!
//! A field is replaced by appending a message that has it, because protobuf keeps the last value.
//! Fields that are not listed here therefore pass unchanged.

use prost::Message;
use std::collections::BTreeMap;

pub type Options = BTreeMap<String, String>;

/// `moby.buildkit.v1.frontend.SolveRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct FrontendSolve {
    #[prost(bytes = "vec", tag = "1")]
    pub definition: Vec<u8>,
    #[prost(string, tag = "2")]
    pub frontend: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub options: Options,
}

/// `moby.buildkit.v1.frontend.SolveResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct FrontendSolved {
    #[prost(message, optional, tag = "3")]
    pub result: Option<FrontendResult>,
}

#[derive(Clone, PartialEq, Message)]
pub struct FrontendResult {
    #[prost(btree_map = "string, bytes", tag = "10")]
    pub metadata: BTreeMap<String, Vec<u8>>,
}

/// `moby.buildkit.v1.SolveRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct ControlSolve {
    #[prost(bytes = "vec", tag = "2")]
    pub definition: Vec<u8>,
    #[prost(string, tag = "6")]
    pub frontend: String,
    #[prost(btree_map = "string, string", tag = "7")]
    pub options: Options,
}

/// `moby.buildkit.v1.SolveResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct ControlSolved {
    #[prost(btree_map = "string, string", tag = "1")]
    pub exported: Options,
}

/// Decodes the message in the body of a unary gRPC call. Returns `None` if the message is
/// compressed or malformed.
pub fn decode<M: Message + Default>(body: &[u8]) -> Option<M> {
    let (&[0, length @ ..], message) = body.split_first_chunk::<5>()? else { return None };
    (u32::from_be_bytes(length) as usize == message.len()).then(|| M::decode(message).ok())?
}

/// Returns `body` with the fields that are set in `changes` overridden.
pub fn amend(body: &[u8], changes: &impl Message) -> Vec<u8> {
    let message = [body.get(5..).unwrap_or_default(), &changes.encode_to_vec()].concat();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0], &length.to_be_bytes()[..], &message].concat()
}

#[cfg(test)]
mod parsers {
    use super::*;

    fn solve(pairs: &[(&str, &str)]) -> FrontendSolve {
        let options = pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        FrontendSolve { options, ..FrontendSolve::default() }
    }

    #[test]
    fn amending_arbitrary_solve_request_preserves_unchanged_fields() {
        let seed = FrontendSolve { frontend: "f".into(), ..solve(&[("a", "1"), ("b", "2")]) };
        let seed = amend(&[], &seed);

        berth_fuzz::Fuzz::new([seed]).run(|input| {
            let mut request = decode::<FrontendSolve>(input).ok_or("malformed")?;
            request.options.insert("a".into(), "3".into());
            assert_eq!(decode(&amend(input, &solve(&[("a", "3")]))), Some(request));
            Ok::<(), &str>(())
        });
    }
}
