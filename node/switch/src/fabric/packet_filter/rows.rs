//! The traffic that each trust level allows, shared by the tests of all drivers.

use berth_model::Trust;

/// The connections allowed when every NIC on the network has this level. Replies always pass.
#[derive(Clone, Copy, Debug)]
pub struct TrustLevelRow {
    pub trust: Trust,
    /// The guest with the outside.
    pub out: bool,
    /// Others on the network with it, at a port that is not published.
    pub peer: bool,
    /// The same at a published port.
    pub peer_at_port: bool,
    /// The outside with it, at a published port.
    pub outside_at_port: bool,
    /// The same at another port: on container networks, for elsewhere there is no way to it.
    pub outside: bool,
}

pub const ROWS: &[TrustLevelRow] = &[
    row(Trust::Closed, [false, false, false, false, false]),
    row(Trust::Outbound, [true, false, false, false, false]),
    row(Trust::Peers, [false, true, true, false, false]),
    row(Trust::Published, [true, false, true, true, false]),
    row(Trust::Open, [true, true, true, true, true]),
];

/// In the order of the fields.
const fn row(trust: Trust, passes: [bool; 5]) -> TrustLevelRow {
    let [out, peer, peer_at_port, outside_at_port, outside] = passes;
    TrustLevelRow { trust, out, peer, peer_at_port, outside_at_port, outside }
}

#[test]
fn every_level_has_its_row() {
    assert_eq!(ROWS.iter().map(|row| row.trust).collect::<Vec<_>>(), Trust::ALL);
}
