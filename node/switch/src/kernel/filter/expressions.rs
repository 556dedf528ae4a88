//! The building blocks of rules: frame fields compared with values and sets. Pure.
//!
//! ```text
//! rule().is(ETHERTYPE, IP).not_in_set(&[IIFNAME, FROM_ADDRESS], "fellows").count_and_drop(reason)
//! ether type ip iifname . ip saddr != @fellows counter drop comment "trust"
//! ```
//!
//! The fields of a concatenated key occupy consecutive kernel registers, each aligned to 4 bytes.
//! [`super::sets`] encodes its elements the same way.

use crate::fabric::DropReason;
use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    Bitwise, ChecksumType, Cmp, DataAttribute, Expressions, Immediate, Lookup, Meta, MetaKey,
    Operator, Payload, Register, Verdict, VerdictAttribute,
};

/// nftables payload bases: each selects the header from which a field's offset is measured.
const LINK: u32 = 0;
const NETWORK: u32 = 1;
const TRANSPORT: u32 = 2;
/// The number of the first of nftables' 16 four-byte registers.
const NFT_REG32_00: u32 = 8;
const WORD: u32 = 4;
/// Size of an interface name: up to 15 bytes and a NUL.
pub const IFNAMSIZ: u32 = 16;
/// Flag of the nftables `lookup` expression: match if the key is absent from the set.
const INVERTED: u32 = 1;
const DROP: Verdict = Verdict::Other(0);
const ACCEPT: Verdict = Verdict::Other(1);

/// A field of a frame or of its kernel metadata.
#[derive(Clone, Copy)]
pub enum FrameField {
    Meta {
        key: MetaKey,
        length: u32,
    },
    Payload {
        base: u32,
        offset: u32,
        length: u32,
    },
    /// A field of the IPv6 fragment header.
    FragmentHeader {
        offset: u32,
        length: u32,
    },
}

pub const IIFNAME: FrameField = FrameField::Meta { key: MetaKey::Iifname, length: IFNAMSIZ };
pub const OIFNAME: FrameField = FrameField::Meta { key: MetaKey::Oifname, length: IFNAMSIZ };
pub const NFPROTO: FrameField = FrameField::Meta { key: MetaKey::Nfproto, length: 1 };
pub const PROTOCOL: FrameField = FrameField::Meta { key: MetaKey::L4Proto, length: 1 };
pub const TO_MAC: FrameField = FrameField::Payload { base: LINK, offset: 0, length: 6 };
pub const FROM_MAC: FrameField = FrameField::Payload { base: LINK, offset: 6, length: 6 };
pub const ETHERTYPE: FrameField = FrameField::Payload { base: LINK, offset: 12, length: 2 };
pub const ARP_MAC: FrameField = FrameField::Payload { base: NETWORK, offset: 8, length: 6 };
pub const ARP_ADDRESS: FrameField = FrameField::Payload { base: NETWORK, offset: 14, length: 4 };
pub const FRAGMENT: FrameField = FrameField::Payload { base: NETWORK, offset: 6, length: 2 };
pub const FROM_ADDRESS: FrameField = FrameField::Payload { base: NETWORK, offset: 12, length: 4 };
pub const TO_ADDRESS: FrameField = FrameField::Payload { base: NETWORK, offset: 16, length: 4 };
pub const FRAGMENT6: FrameField = FrameField::FragmentHeader { offset: 2, length: 2 };
pub const FROM_ADDRESS6: FrameField = FrameField::Payload { base: NETWORK, offset: 8, length: 16 };
pub const TO_ADDRESS6: FrameField = FrameField::Payload { base: NETWORK, offset: 24, length: 16 };
pub const FROM_PORT: FrameField = FrameField::Payload { base: TRANSPORT, offset: 0, length: 2 };
pub const TO_PORT: FrameField = FrameField::Payload { base: TRANSPORT, offset: 2, length: 2 };
pub const UDP_CHECKSUM: FrameField = FrameField::Payload { base: TRANSPORT, offset: 6, length: 2 };
pub const TCP_FLAGS: FrameField = FrameField::Payload { base: TRANSPORT, offset: 13, length: 1 };
pub const ICMP_TYPE: FrameField = FrameField::Payload { base: TRANSPORT, offset: 0, length: 1 };
/// The target address of an IPv6 neighbour advertisement.
pub const ND_TARGET: FrameField = FrameField::Payload { base: TRANSPORT, offset: 8, length: 16 };

/// A sequence of expressions, evaluated until one does not match.
pub struct NftRule {
    pub steps: Vec<Expressions>,
    /// The drop reason, if the rule counts the frames that it drops.
    pub drop_reason: Option<DropReason>,
}

pub fn rule() -> NftRule {
    NftRule { steps: Vec::new(), drop_reason: None }
}

impl NftRule {
    pub fn is(self, field: FrameField, value: &[u8]) -> NftRule {
        self.step(field.load(0)).compare(Operator::Equal, value)
    }

    pub fn differs(self, field: FrameField, value: &[u8]) -> NftRule {
        self.step(field.load(0)).compare(Operator::NotEqual, value)
    }

    /// Matches if any of `bits` is set in the field.
    pub fn has_any_bit(self, field: FrameField, bits: &[u8]) -> NftRule {
        self.masked_is_not(field, bits, &vec![0; bits.len()])
    }

    pub fn masked_is_not(self, field: FrameField, mask: &[u8], value: &[u8]) -> NftRule {
        let masked = Expressions::Bitwise(vec![
            Bitwise::SourceRegister(register(0)),
            Bitwise::DestinationRegister(register(0)),
            Bitwise::Length(field.length()),
            Bitwise::Mask(DataAttribute::Value(mask.to_vec())),
            Bitwise::Xor(DataAttribute::Value(vec![0; mask.len()])),
        ]);
        self.step(field.load(0)).step(masked).compare(Operator::NotEqual, value)
    }

    pub fn in_set(self, key: &[FrameField], set: &str) -> NftRule {
        self.key(key).step(Expressions::Lookup(vec![
            Lookup::Set(set.to_owned()),
            Lookup::SourceRegister(register(0)),
        ]))
    }

    pub fn not_in_set(self, key: &[FrameField], set: &str) -> NftRule {
        self.key(key).step(Expressions::Lookup(vec![
            Lookup::Set(set.to_owned()),
            Lookup::SourceRegister(register(0)),
            Lookup::Flags(INVERTED),
        ]))
    }

    /// Adds the key to a dynamic set, or refreshes its timeout.
    pub fn update_set(self, key: &[FrameField], set: &str) -> NftRule {
        const SET_NAME: u16 = 1;
        const OPERATION: u16 = 3;
        const KEY: u16 = 4;
        const UPDATE: u32 = 1;
        let name = [set.as_bytes(), &[0]].concat();
        self.key(key).step(Expressions::Other {
            expression_type: "dynset".to_owned(),
            attributes: vec![
                DefaultNla::new(SET_NAME, name),
                number(OPERATION, UPDATE),
                number(KEY, register(0).into()),
            ],
        })
    }

    /// Rewrites `port` to the value that `map` has for the key. `checksum` is the offset of the
    /// transport checksum to update, if any.
    pub fn rewrite_port(
        self,
        key: &[FrameField],
        map: &str,
        port: FrameField,
        checksum: Option<u32>,
    ) -> NftRule {
        let found = Expressions::Lookup(vec![
            Lookup::Set(map.to_owned()),
            Lookup::SourceRegister(register(0)),
            Lookup::DestinationRegister(register(0)),
        ]);
        let mut written = vec![
            Payload::SourceRegister(register(0)),
            Payload::Base(TRANSPORT),
            Payload::Offset(port.offset()),
            Payload::Len(port.length()),
        ];
        if let Some(at) = checksum {
            written.extend([Payload::CsumType(ChecksumType::Inet), Payload::CsumOffset(at)]);
        }
        self.key(key).step(found).step(Expressions::Payload(written))
    }

    pub fn accept(self) -> NftRule {
        self.end(ACCEPT, None)
    }

    /// Calls `chain`. Unlike `goto`, evaluation then resumes after this rule.
    pub fn jump(self, chain: &str) -> NftRule {
        self.end(Verdict::Jump, Some(chain))
    }

    pub fn goto(self, chain: &str) -> NftRule {
        self.end(Verdict::Goto, Some(chain))
    }

    pub fn dropped(self) -> NftRule {
        self.end(DROP, None)
    }

    /// Drops the frame and counts it.
    pub fn count_and_drop(mut self, reason: DropReason) -> NftRule {
        self.drop_reason = Some(reason);
        let counter =
            Expressions::Other { expression_type: "counter".to_owned(), attributes: Vec::new() };
        self.step(counter).dropped()
    }

    fn key(mut self, fields: &[FrameField]) -> NftRule {
        let mut word = 0;
        for field in fields {
            self.steps.push(field.load(word));
            word += field.length().div_ceil(WORD);
        }
        self
    }

    fn compare(self, operator: Operator, value: &[u8]) -> NftRule {
        self.step(Expressions::Cmp(vec![
            Cmp::SourceRegister(register(0)),
            Cmp::Op(operator),
            Cmp::Data(DataAttribute::Value(value.to_vec())),
        ]))
    }

    fn end(self, verdict: Verdict, chain: Option<&str>) -> NftRule {
        let chain = chain.map(|chain| VerdictAttribute::Chain(chain.to_owned()));
        let verdict = [VerdictAttribute::Code(verdict)].into_iter().chain(chain).collect();
        self.step(Expressions::Immediate(vec![
            Immediate::DestinationRegister(Register::Verdict),
            Immediate::Data(DataAttribute::Verdict(verdict)),
        ]))
    }

    fn step(mut self, step: Expressions) -> NftRule {
        self.steps.push(step);
        self
    }
}

impl FrameField {
    fn length(self) -> u32 {
        match self {
            FrameField::Meta { length, .. }
            | FrameField::Payload { length, .. }
            | FrameField::FragmentHeader { length, .. } => length,
        }
    }

    fn offset(self) -> u32 {
        match self {
            FrameField::Meta { .. } => 0,
            FrameField::Payload { offset, .. } | FrameField::FragmentHeader { offset, .. } => {
                offset
            }
        }
    }

    fn load(self, word: u32) -> Expressions {
        match self {
            FrameField::Meta { key, .. } => {
                Expressions::Meta(vec![Meta::DestinationRegister(register(word)), Meta::Key(key)])
            }
            FrameField::Payload { base, offset, length } => Expressions::Payload(vec![
                Payload::DestinationRegister(register(word)),
                Payload::Base(base),
                Payload::Offset(offset),
                Payload::Len(length),
            ]),
            FrameField::FragmentHeader { offset, length } => {
                const REGISTER: u16 = 1;
                const HEADER_TYPE: u16 = 2;
                const OFFSET: u16 = 3;
                const LENGTH: u16 = 4;
                /// The protocol number of the IPv6 fragment header.
                const IPPROTO_FRAGMENT: u8 = 44;
                Expressions::Other {
                    expression_type: "exthdr".to_owned(),
                    attributes: vec![
                        number(REGISTER, register(word).into()),
                        DefaultNla::new(HEADER_TYPE, vec![IPPROTO_FRAGMENT]),
                        number(OFFSET, offset),
                        number(LENGTH, length),
                    ],
                }
            }
        }
    }
}

fn register(word: u32) -> Register {
    Register::from(NFT_REG32_00 + word)
}

/// Builds a 32-bit attribute in big-endian order, as nftables expects.
pub fn number(kind: u16, value: u32) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().to_vec())
}
