//! Parses rule counters from netlink responses. Pure.

use netlink_packet_core::{NLA_HEADER_SIZE, NlasIterator};
use std::collections::BTreeMap;

/// Netlink attribute types of a rule, an expression and a counter.
const RULE_EXPRESSIONS: u16 = 4;
const RULE_COMMENT: u16 = 7;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const COUNTER_PACKETS: u16 = 2;

/// Sums the packet counters by rule comment, given the raw attributes of each rule.
pub fn packets(rules: &[Vec<u8>]) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for (comment, packets) in rules.iter().filter_map(|rule| parse_counter(rule)) {
        *all.entry(comment).or_default() += packets;
    }
    all
}

fn parse_counter(rule: &[u8]) -> Option<(String, u64)> {
    // A comment is encoded as a type byte, a length byte and NUL-terminated text.
    let [_, _, comment @ .., 0] = attribute(rule, RULE_COMMENT)? else { return None };
    let mut steps = attributes(attribute(rule, RULE_EXPRESSIONS)?);
    let packets = steps.find_map(|(_, step)| {
        let is_counter = attribute(step, EXPRESSION_NAME)? == b"counter\0";
        let data = attribute(step, EXPRESSION_DATA).filter(|_| is_counter)?;
        attribute(data, COUNTER_PACKETS)?.first_chunk().map(|count| u64::from_be_bytes(*count))
    })?;
    Some((String::from_utf8_lossy(comment).into_owned(), packets))
}

fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(bytes).map_while(Result::ok).filter_map(|attribute| {
        let (kind, end) = (attribute.kind(), usize::from(attribute.length()));
        Some((kind, attribute.into_inner().get(NLA_HEADER_SIZE..end)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The attributes of a rule, captured from a kernel response.
    const RULE: &str = "\
        b400048024000100090001006d6574610000000014000200080002000000000608000100000000013000\
        01000b0001006c6f6f6b757000002000020009000100736c6f7700000000080002000000000108000500\
        000000002c0001000c000100636f756e746572001c0002000c00010000000000000000000c0002000000\
        00000000000e300001000e000100696d6d6564696174650000001c000200080001000000000010000200\
        0c00020008000100000000000a00070000046d6163000000";

    #[test]
    fn packet_counters_are_summed_by_rule_comment() {
        let rule = hex::decode(RULE).unwrap();
        let counted = packets(&[rule.clone(), rule.clone(), Vec::new(), rule[..40].to_vec()]);
        assert_eq!(counted, BTreeMap::from([("mac".to_owned(), 28)]));
    }
}
