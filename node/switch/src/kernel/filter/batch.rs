//! Netlink messages for nftables, and the socket that sends them.
//!
//! A batch is applied atomically. [`super::NftFilter`] decides its contents.

use super::expressions::{NftRule, number};
use super::rules::{BRIDGE, Chain, HOST};
use super::sets::{ElementData, Limit, NftKeyType, Set, SetShape, Unit};
use netlink_packet_core::{
    DefaultNla, Emitable as _, NLA_F_NESTED, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP,
    NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkHeader, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, DataAttribute, Expressions, Hook, ListAttribute, NfTablesMessage,
    RuleAttribute, RuleMessage, SetAttribute, SetDescription, SetElementAttribute, SetElementList,
    SetElementMessage, SetFlags, SetMessage, TableAttribute, TableMessage,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};
use rustix::net::sockopt::{set_socket_send_buffer_size, set_socket_send_buffer_size_force};
use std::io;

/// The name of both of berth's nftables tables: the bridge table, which filters bridged frames, and
/// the inet table, which filters packets to this host.
const TABLE: &str = "berth";
/// Maximum set elements per message, so that the list fits the 16-bit length of a netlink
/// attribute.
const ELEMENTS_PER_MESSAGE: usize = 256;
/// Send buffer size. A batch is a single datagram, and may hold the elements of tens of thousands
/// of VMs.
const BATCH_MAX: usize = 16 << 20;
const RECEIVE_BUFFER_SIZE: usize = 64 << 10;
/// Timeout of the elements that the kernel adds to a dynamic set, in milliseconds.
const DYNAMIC_SET_TIMEOUT_MS: u64 = 60_000;
const DYNAMIC_SET_SIZE: u32 = 1 << 20;
/// The netfilter subsystem id of nftables, which the batch delimiters carry.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const POLICY_ACCEPT: u32 = 1;

/// One message of a batch.
pub struct NftMessage {
    family: NetfilterProtoFamily,
    flags: u16,
    message: NfTablesMessage,
}

pub fn tables() -> Vec<NftMessage> {
    let table = |family| {
        let attributes = vec![TableAttribute::Name(TABLE.to_owned())];
        request(family, NLM_F_CREATE, NfTablesMessage::NewTable(TableMessage { attributes }))
    };
    vec![table(BRIDGE), table(HOST)]
}

pub fn delete_tables() -> Vec<NftMessage> {
    let table = |family| {
        let attributes = vec![TableAttribute::Name(TABLE.to_owned())];
        request(family, 0, NfTablesMessage::DeleteTable(TableMessage { attributes }))
    };
    vec![table(BRIDGE), table(HOST)]
}

pub fn set(set: &Set) -> NftMessage {
    // Every nftables set gets the same id, 1. Ids matter only to rules that refer to a set by id,
    // and berth's rules refer to sets by name.
    let mut attributes = vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(set.name.to_owned()),
        SetAttribute::KeyType(set.key.iter().fold(0, |all, kind| (all << 6) | *kind as u32)),
        SetAttribute::KeyLen(match set.key {
            [only] => only.length(),
            parts => parts.iter().map(|part| part.length().next_multiple_of(4)).sum(),
        }),
        SetAttribute::Id(1),
        SetAttribute::UserData(byte_orders(set)),
    ];
    attributes.extend(match set.form {
        SetShape::Members => vec![SetAttribute::Flags(SetFlags::empty())],
        SetShape::Ranges => vec![
            SetAttribute::Flags(SetFlags::Interval | SetFlags::Concat),
            SetAttribute::Description(vec![SetDescription::Concat(fields(set.key))]),
        ],
        SetShape::Ports => vec![
            SetAttribute::Flags(SetFlags::Map),
            SetAttribute::DataType(NftKeyType::Port as u32),
            SetAttribute::DataLen(NftKeyType::Port.length()),
        ],
        SetShape::Dynamic => vec![
            SetAttribute::Flags(SetFlags::Eval | SetFlags::Timeout),
            SetAttribute::Timeout(DYNAMIC_SET_TIMEOUT_MS),
            SetAttribute::Description(vec![SetDescription::Size(DYNAMIC_SET_SIZE)]),
        ],
    });
    request(set.family, NLM_F_CREATE, NfTablesMessage::NewSet(SetMessage { attributes }))
}

pub fn chain(chain: &Chain) -> NftMessage {
    let mut attributes =
        vec![ChainAttribute::Table(TABLE.to_owned()), ChainAttribute::Name(chain.name.to_owned())];
    if let Some((hook, priority)) = chain.hook {
        let priority = u32::from_be_bytes(priority.to_be_bytes());
        attributes.extend([
            ChainAttribute::Hook(vec![Hook::Number(hook.into()), Hook::Priority(priority)]),
            ChainAttribute::Policy(POLICY_ACCEPT),
            ChainAttribute::Type("filter".to_owned()),
        ]);
    }
    request(chain.family, NLM_F_CREATE, NfTablesMessage::NewChain(ChainMessage { attributes }))
}

/// Removes the rules of all chains in berth's two nftables tables.
pub fn flush_rules() -> Vec<NftMessage> {
    let rules = |family| {
        let attributes = vec![RuleAttribute::Table(TABLE.to_owned())];
        request(family, 0, NfTablesMessage::DeleteRule(RuleMessage { attributes }))
    };
    vec![rules(BRIDGE), rules(HOST)]
}

/// Appends a rule to its chain.
pub fn rule(chain: &Chain, rule: &NftRule) -> NftMessage {
    let mut attributes = vec![
        RuleAttribute::Table(TABLE.to_owned()),
        RuleAttribute::Chain(chain.name.to_owned()),
        RuleAttribute::Expressions(rule.steps.iter().cloned().map(ListAttribute::from).collect()),
    ];
    if let Some(reason) = rule.drop_reason {
        attributes.push(RuleAttribute::UserData(comment(reason.name())));
    }
    let flags = NLM_F_CREATE | NLM_F_APPEND;
    request(chain.family, flags, NfTablesMessage::NewRule(RuleMessage { attributes }))
}

/// Removes all elements of a set.
pub fn flush_set(set: &Set) -> NftMessage {
    let attributes = named(set);
    request(set.family, 0, NfTablesMessage::DeleteSetElement(SetElementMessage { attributes }))
}

pub fn put(set: &Set, elements: &[(&Vec<u8>, &ElementData)]) -> Vec<NftMessage> {
    let piece = |elements: &[(&Vec<u8>, &ElementData)]| {
        let message = NfTablesMessage::NewSetElement(element_message(set, elements, true));
        request(set.family, NLM_F_CREATE, message)
    };
    elements.chunks(ELEMENTS_PER_MESSAGE).map(piece).collect()
}

pub fn remove(set: &Set, elements: &[(&Vec<u8>, &ElementData)]) -> Vec<NftMessage> {
    let piece = |elements: &[(&Vec<u8>, &ElementData)]| {
        let message = NfTablesMessage::DeleteSetElement(element_message(set, elements, false));
        request(set.family, 0, message)
    };
    elements.chunks(ELEMENTS_PER_MESSAGE).map(piece).collect()
}

fn request(family: NetfilterProtoFamily, flags: u16, message: NfTablesMessage) -> NftMessage {
    NftMessage { family, flags, message }
}

fn named(set: &Set) -> Vec<SetElementList> {
    vec![SetElementList::Table(TABLE.to_owned()), SetElementList::Set(set.name.to_owned())]
}

/// Builds a message that lists set elements. `with_data` includes each element's port or rate
/// limit.
fn element_message(
    set: &Set,
    elements: &[(&Vec<u8>, &ElementData)],
    with_data: bool,
) -> SetElementMessage {
    let element = |(key, data): &(&Vec<u8>, &ElementData)| {
        let mut attributes = vec![SetElementAttribute::Key(DataAttribute::Value(key.to_vec()))];
        attributes.extend(match data {
            ElementData::Nothing => None,
            ElementData::RangeEnd(last) => Some(SetElementAttribute::KeyEnd(vec![value(last)])),
            ElementData::Port(port) => with_data.then(|| {
                SetElementAttribute::Data(DataAttribute::Value(port.to_be_bytes().to_vec()))
            }),
            ElementData::OverLimit(limit) => with_data.then(|| {
                SetElementAttribute::ListExpressions(vec![ListAttribute::from(limit_over(*limit))])
            }),
        });
        ListAttribute::Element(attributes)
    };
    let mut attributes = named(set);
    attributes.push(SetElementList::Elements(elements.iter().map(element).collect()));
    SetElementMessage { attributes }
}

/// Builds a `limit` expression that matches traffic above `limit`.
fn limit_over(limit: Limit) -> Expressions {
    const RATE: u16 = 1;
    const SECONDS: u16 = 2;
    const BURST: u16 = 3;
    const UNIT: u16 = 4;
    const FLAGS: u16 = 5;
    const ABOVE: u32 = 1;
    let long = |kind, value: u64| DefaultNla::new(kind, value.to_be_bytes().to_vec());
    let unit = match limit.unit {
        Unit::Packets => 0,
        Unit::Bytes => 1,
    };
    Expressions::Other {
        expression_type: "limit".to_owned(),
        attributes: vec![
            long(RATE, limit.per_second),
            long(SECONDS, 1),
            number(BURST, limit.burst),
            number(UNIT, unit),
            number(FLAGS, ABOVE),
        ],
    }
}

fn value(bytes: &[u8]) -> DefaultNla {
    const VALUE: u16 = 1;
    DefaultNla::new(VALUE, bytes.to_vec())
}

/// Encodes the length of each field of a concatenated set key. The kernel needs these lengths to
/// match ranges field by field.
fn fields(key: &[NftKeyType]) -> Vec<DefaultNla> {
    const FIELD: u16 = 1;
    const LENGTH: u16 = 1;
    let field = |kind: &NftKeyType| {
        let length = number(LENGTH, kind.length());
        let mut bytes = vec![0; length.buffer_len()];
        length.emit(&mut bytes);
        DefaultNla::new(FIELD | NLA_F_NESTED, bytes)
    };
    key.iter().map(field).collect()
}

/// Encodes the byte order of a set's keys and values, which `nft` needs to print the set correctly.
fn byte_orders(set: &Set) -> Vec<u8> {
    const KEYS: u8 = 0;
    const VALUES: u8 = 1;
    const BYTEORDER_INVALID: u32 = 0;
    const BYTEORDER_HOST_ENDIAN: u32 = 1;
    const BYTEORDER_BIG_ENDIAN: u32 = 2;
    let keys = match set.key {
        [NftKeyType::Interface] => BYTEORDER_HOST_ENDIAN,
        [_] => BYTEORDER_BIG_ENDIAN,
        _ => BYTEORDER_INVALID,
    };
    let mut orders = vec![(KEYS, keys)];
    if set.form == SetShape::Ports {
        orders.push((VALUES, BYTEORDER_BIG_ENDIAN));
    }
    orders.iter().flat_map(|(of, order)| [*of, 4].into_iter().chain(order.to_ne_bytes())).collect()
}

/// Encodes a rule comment as user data in the format of `nft`.
fn comment(text: &str) -> Vec<u8> {
    const COMMENT: u8 = 0;
    let length = u8::try_from(text.len() + 1).expect("drop reasons are short");
    [COMMENT, length].into_iter().chain(text.bytes()).chain([0]).collect()
}

/// A netlink socket to nftables.
pub struct NftSocket {
    socket: Socket,
    /// Sequence number of the last message sent.
    sequence: u32,
}

impl NftSocket {
    pub fn open() -> io::Result<NftSocket> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Without `NETLINK_CAP_ACK`, each error response from the kernel contains a copy of the
        // entire request.
        socket.set_cap_ack(true)?;
        if set_socket_send_buffer_size_force(&socket, BATCH_MAX).is_err() {
            // `SO_SNDBUFFORCE` is not permitted in a user namespace, so accept the buffer size that
            // `SO_SNDBUF` allows. A host that runs in a user namespace has few VMs, so its batches
            // are small.
            set_socket_send_buffer_size(&socket, BATCH_MAX)?;
        }
        Ok(NftSocket { socket, sequence: 0 })
    }

    /// Applies the requests as one atomic batch.
    pub fn commit(&mut self, requests: Vec<NftMessage>) -> io::Result<()> {
        if requests.is_empty() {
            return Ok(());
        }
        let mut bytes = Vec::new();
        self.write(&mut bytes, 0, batch_delimiter(ControlMessage::BatchBegin));
        let last = requests.len() - 1;
        for (at, NftMessage { family, flags, message }) in requests.into_iter().enumerate() {
            let flags = if at == last { flags | NLM_F_ACK } else { flags };
            let header = NetfilterHeader::new(family, 0, 0);
            self.write(&mut bytes, flags, NetfilterMessage::new(header, message));
        }
        let ack_sequence = self.sequence;
        self.write(&mut bytes, 0, batch_delimiter(ControlMessage::BatchEnd));
        let responses = self.exchange(&bytes)?;
        for response in &responses {
            response.check()?;
        }
        if responses.iter().any(|response| response.sequence == ack_sequence) {
            Ok(())
        } else {
            Err(io::Error::other("no response from nftables"))
        }
    }

    /// Whether berth's bridge and inet tables both exist in nftables.
    pub fn has_tables(&mut self) -> io::Result<bool> {
        for family in [BRIDGE, HOST] {
            let attributes = vec![TableAttribute::Name(TABLE.to_owned())];
            let message = NfTablesMessage::GetTable(TableMessage { attributes });
            match self.query(family, 0, message) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Returns the raw netlink attributes of each rule in berth's two nftables tables.
    pub fn rules(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let mut rules = Vec::new();
        for family in [BRIDGE, HOST] {
            let attributes = vec![RuleAttribute::Table(TABLE.to_owned())];
            let message = NfTablesMessage::GetRule(RuleMessage { attributes });
            rules.extend(self.query(family, NLM_F_DUMP, message)?);
        }
        Ok(rules)
    }

    fn query(
        &mut self,
        family: NetfilterProtoFamily,
        flags: u16,
        message: NfTablesMessage,
    ) -> io::Result<Vec<Vec<u8>>> {
        let mut bytes = Vec::new();
        let header = NetfilterHeader::new(family, 0, 0);
        self.write(&mut bytes, flags, NetfilterMessage::new(header, message));
        let mut found = Vec::new();
        for response in self.exchange(&bytes)? {
            response.check()?;
            if response.kind != NLMSG_DONE {
                found.push(response.attributes);
            }
        }
        Ok(found)
    }

    fn write(&mut self, bytes: &mut Vec<u8>, flags: u16, message: NetfilterMessage) {
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
        message.finalize();
        let start = bytes.len();
        bytes.resize(start + message.buffer_len(), 0);
        message.serialize(&mut bytes[start..]);
    }

    /// Sends requests and collects the responses. Never blocks, because the kernel queues all
    /// responses before `send` returns.
    fn exchange(&self, bytes: &[u8]) -> io::Result<Vec<NftResponse>> {
        self.socket.send(bytes, 0)?;
        let mut all = Vec::new();
        loop {
            let mut bytes = Vec::with_capacity(RECEIVE_BUFFER_SIZE);
            match self.socket.recv(&mut bytes, libc::MSG_DONTWAIT) {
                Ok(_) => all.extend(parse_responses(&bytes)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(all),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Builds the begin or end message of a batch.
fn batch_delimiter(message: ControlMessage) -> NetfilterMessage {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, NFNL_SUBSYS_NFTABLES);
    NetfilterMessage::new(header, message)
}

struct NftResponse {
    kind: u16,
    sequence: u32,
    error: Option<i32>,
    attributes: Vec<u8>,
}

impl NftResponse {
    fn check(&self) -> io::Result<()> {
        match self.error {
            None | Some(0) => Ok(()),
            Some(error) => Err(io::Error::from_raw_os_error(error.saturating_neg())),
        }
    }
}

fn parse_responses(mut bytes: &[u8]) -> Vec<NftResponse> {
    /// Size of the netlink header, which is included in a message's length.
    const NLMSG_HDRLEN: usize = 16;
    /// Size of `nfgenmsg`, which precedes the attributes: family, version and resource id.
    const NFGENMSG_LEN: usize = 4;
    let mut responses = Vec::new();
    while let Ok(message) = NetlinkBuffer::new_checked(bytes) {
        let (kind, content) = (message.message_type(), message.payload());
        let code = content.first_chunk().map(|code| i32::from_ne_bytes(*code));
        responses.push(NftResponse {
            kind,
            sequence: message.sequence_number(),
            error: code.filter(|_| kind == NLMSG_ERROR),
            attributes: content.get(NFGENMSG_LEN..).unwrap_or_default().to_vec(),
        });
        let length = (NLMSG_HDRLEN + content.len()).next_multiple_of(4);
        bytes = bytes.get(length..).unwrap_or_default();
    }
    responses
}
