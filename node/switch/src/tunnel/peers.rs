//! Sessions with other switches, looked up by key for sending and by index for receiving. They are
//! created on demand, because a host may know thousands of peers and talk to few.

use berth_model::SwitchAddress;
use boringtun::noise::Tunn;
use boringtun::x25519::{PublicKey, StaticSecret};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The count of possible peer numbers. A peer's number fills three bytes of a WireGuard session
/// index, and the fourth byte counts that peer's sessions.
const NUMBERS: u32 = 1 << 24;

pub struct Peers {
    secret: StaticSecret,
    /// The allowed peers, by public key.
    known: BTreeMap<[u8; 32], SwitchAddress>,
    /// The public keys of the allowed peers, by socket address.
    keys_by_address: BTreeMap<SocketAddr, [u8; 32]>,
    peers: BTreeMap<u32, Peer>,
    numbers: BTreeMap<[u8; 32], u32>,
    last: u32,
}

pub struct Peer {
    /// The peer's configured address. Messages to the peer always go there, even if its messages
    /// arrive from another address.
    pub at: SwitchAddress,
    pub tunnel: Tunn,
}

impl Peers {
    /// Creates an empty peer table.
    pub fn new(secret: StaticSecret) -> Peers {
        let (known, keys_by_address) = (BTreeMap::new(), BTreeMap::new());
        Peers {
            secret,
            known,
            keys_by_address,
            peers: BTreeMap::new(),
            numbers: BTreeMap::new(),
            last: 0,
        }
    }

    /// Sets the allowed peers and drops the sessions of all other peers. New sessions are created
    /// on demand.
    pub fn set_allowed(&mut self, others: BTreeSet<SwitchAddress>) {
        self.keys_by_address = others.iter().map(|other| (other.address, other.key)).collect();
        self.known = others.into_iter().map(|other| (other.key, other)).collect();
        let known = &self.known;
        self.peers.retain(|_, peer| match known.get(&peer.at.key) {
            Some(at) => {
                peer.at = *at;
                true
            }
            None => false,
        });
        self.numbers.retain(|key, _| known.contains_key(key));
    }

    /// Returns the peer with this public key, or `None` if the peer is not allowed.
    pub fn with_key(&mut self, key: &[u8; 32]) -> Option<&mut Peer> {
        let at = *self.known.get(key)?;
        let number = match self.numbers.get(key) {
            Some(number) => *number,
            None => self.add(at),
        };
        self.peers.get_mut(&number)
    }

    /// Returns the allowed peer at this socket address.
    pub fn at(&mut self, address: SocketAddr) -> Option<&mut Peer> {
        let key = *self.keys_by_address.get(&address)?;
        self.with_key(&key)
    }

    pub fn numbered(&mut self, number: u32) -> Option<&mut Peer> {
        self.peers.get_mut(&number)
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.peers.values_mut()
    }

    fn add(&mut self, at: SwitchAddress) -> u32 {
        let mut number = (self.last + 1) % NUMBERS;
        while self.peers.contains_key(&number) {
            number = (number + 1) % NUMBERS;
        }
        self.last = number;
        let key = PublicKey::from(at.key);
        let tunnel = Tunn::new(self.secret.clone(), key, None, None, number, None);
        self.peers.insert(number, Peer { at, tunnel });
        self.numbers.insert(at.key, number);
        number
    }
}
