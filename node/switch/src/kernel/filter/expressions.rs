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

/// Payload bases: the headers that offsets are relative to.
const LINK: u32 = 0;
const NETWORK: u32 = 1;
const TRANSPORT: u32 = 2;
/// The first of the 16 four-byte registers.
const WORDS: u32 = 8;
const WORD: u32 = 4;
/// Size of an interface name: up to 15 bytes and a NUL.
pub const NAME: u32 = 16;
/// Lookup flag that makes the expression match if the key is absent.
const INVERTED: u32 = 1;
const DROP: Verdict = Verdict::Other(0);
const ACCEPT: Verdict = Verdict::Other(1);

/// A field of a frame or of its kernel metadata.
#[derive(Clone, Copy)]
pub enum FrameField {
    Known {
        key: MetaKey,
        length: u32,
    },
    Read {
        base: u32,
        offset: u32,
        length: u32,
    },
    /// A field of the IPv6 fragment header.
    ReadFragment {
        offset: u32,
        length: u32,
    },
}

pub const OUT_OF: FrameField = FrameField::Known { key: MetaKey::Iifname, length: NAME };
pub const INTO: FrameField = FrameField::Known { key: MetaKey::Oifname, length: NAME };
pub const LAYER: FrameField = FrameField::Known { key: MetaKey::Nfproto, length: 1 };
pub const PROTOCOL: FrameField = FrameField::Known { key: MetaKey::L4Proto, length: 1 };
pub const TO_MAC: FrameField = FrameField::Read { base: LINK, offset: 0, length: 6 };
pub const FROM_MAC: FrameField = FrameField::Read { base: LINK, offset: 6, length: 6 };
pub const KIND: FrameField = FrameField::Read { base: LINK, offset: 12, length: 2 };
pub const ARP_MAC: FrameField = FrameField::Read { base: NETWORK, offset: 8, length: 6 };
pub const ARP_ADDRESS: FrameField = FrameField::Read { base: NETWORK, offset: 14, length: 4 };
pub const FRAGMENT: FrameField = FrameField::Read { base: NETWORK, offset: 6, length: 2 };
pub const FROM_ADDRESS: FrameField = FrameField::Read { base: NETWORK, offset: 12, length: 4 };
pub const TO_ADDRESS: FrameField = FrameField::Read { base: NETWORK, offset: 16, length: 4 };
pub const FRAGMENT6: FrameField = FrameField::ReadFragment { offset: 2, length: 2 };
pub const FROM_ADDRESS6: FrameField = FrameField::Read { base: NETWORK, offset: 8, length: 16 };
pub const TO_ADDRESS6: FrameField = FrameField::Read { base: NETWORK, offset: 24, length: 16 };
pub const FROM_PORT: FrameField = FrameField::Read { base: TRANSPORT, offset: 0, length: 2 };
pub const TO_PORT: FrameField = FrameField::Read { base: TRANSPORT, offset: 2, length: 2 };
pub const UDP_CHECKSUM: FrameField = FrameField::Read { base: TRANSPORT, offset: 6, length: 2 };
pub const TCP_FLAGS: FrameField = FrameField::Read { base: TRANSPORT, offset: 13, length: 1 };
pub const ICMP_TYPE: FrameField = FrameField::Read { base: TRANSPORT, offset: 0, length: 1 };
/// The target address of an IPv6 neighbour advertisement.
pub const ND_TARGET: FrameField = FrameField::Read { base: TRANSPORT, offset: 8, length: 16 };

/// A sequence of expressions, evaluated until one does not match.
pub struct NftRule {
    pub steps: Vec<Expressions>,
    /// The drop reason, if the rule counts the frames that it drops.
    pub lost: Option<DropReason>,
}

pub fn rule() -> NftRule {
    NftRule { steps: Vec::new(), lost: None }
}

impl NftRule {
    pub fn is(self, part: FrameField, value: &[u8]) -> NftRule {
        self.step(part.load(0)).compare(Operator::Equal, value)
    }

    pub fn differs(self, part: FrameField, value: &[u8]) -> NftRule {
        self.step(part.load(0)).compare(Operator::NotEqual, value)
    }

    /// Matches if any of `bits` is set in the field.
    pub fn has(self, part: FrameField, bits: &[u8]) -> NftRule {
        self.masked_is_not(part, bits, &vec![0; bits.len()])
    }

    pub fn masked_is_not(self, part: FrameField, mask: &[u8], value: &[u8]) -> NftRule {
        let masked = Expressions::Bitwise(vec![
            Bitwise::SourceRegister(register(0)),
            Bitwise::DestinationRegister(register(0)),
            Bitwise::Length(part.length()),
            Bitwise::Mask(DataAttribute::Value(mask.to_vec())),
            Bitwise::Xor(DataAttribute::Value(vec![0; mask.len()])),
        ]);
        self.step(part.load(0)).step(masked).compare(Operator::NotEqual, value)
    }

    pub fn among(self, key: &[FrameField], set: &str) -> NftRule {
        self.key(key).step(Expressions::Lookup(vec![
            Lookup::Set(set.to_owned()),
            Lookup::SourceRegister(register(0)),
        ]))
    }

    pub fn not_among(self, key: &[FrameField], set: &str) -> NftRule {
        self.key(key).step(Expressions::Lookup(vec![
            Lookup::Set(set.to_owned()),
            Lookup::SourceRegister(register(0)),
            Lookup::Flags(INVERTED),
        ]))
    }

    /// Adds the key to a dynamic set, or refreshes its timeout.
    pub fn remember(self, key: &[FrameField], set: &str) -> NftRule {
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
    pub fn renumber(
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
    pub fn lost(mut self, lost: DropReason) -> NftRule {
        self.lost = Some(lost);
        let counter =
            Expressions::Other { expression_type: "counter".to_owned(), attributes: Vec::new() };
        self.step(counter).dropped()
    }

    fn key(mut self, parts: &[FrameField]) -> NftRule {
        let mut word = 0;
        for part in parts {
            self.steps.push(part.load(word));
            word += part.length().div_ceil(WORD);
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
            FrameField::Known { length, .. }
            | FrameField::Read { length, .. }
            | FrameField::ReadFragment { length, .. } => length,
        }
    }

    fn offset(self) -> u32 {
        match self {
            FrameField::Known { .. } => 0,
            FrameField::Read { offset, .. } | FrameField::ReadFragment { offset, .. } => offset,
        }
    }

    fn load(self, word: u32) -> Expressions {
        match self {
            FrameField::Known { key, .. } => {
                Expressions::Meta(vec![Meta::DestinationRegister(register(word)), Meta::Key(key)])
            }
            FrameField::Read { base, offset, length } => Expressions::Payload(vec![
                Payload::DestinationRegister(register(word)),
                Payload::Base(base),
                Payload::Offset(offset),
                Payload::Len(length),
            ]),
            FrameField::ReadFragment { offset, length } => {
                const REGISTER: u16 = 1;
                const HEAD: u16 = 2;
                const OFFSET: u16 = 3;
                const LENGTH: u16 = 4;
                /// The protocol number of the IPv6 fragment header.
                const FRAGMENT_HEAD: u8 = 44;
                Expressions::Other {
                    expression_type: "exthdr".to_owned(),
                    attributes: vec![
                        number(REGISTER, register(word).into()),
                        DefaultNla::new(HEAD, vec![FRAGMENT_HEAD]),
                        number(OFFSET, offset),
                        number(LENGTH, length),
                    ],
                }
            }
        }
    }
}

fn register(word: u32) -> Register {
    Register::from(WORDS + word)
}

/// Builds a 32-bit attribute in big-endian order, as nftables expects.
pub fn number(kind: u16, value: u32) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().to_vec())
}
