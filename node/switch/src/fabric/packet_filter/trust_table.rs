//! The traffic that each trust level allows, shared by the tests of all drivers.

use berth_model::Trust;

/// The connections that are allowed when every NIC on the network has one given trust level.
/// Replies always pass.
#[derive(Clone, Copy, Debug)]
pub struct TrustLevelRow {
    pub trust: Trust,
    /// The guest may connect to the outside.
    pub out: bool,
    /// Peers on the network may connect to an unpublished port of the guest.
    pub peer: bool,
    /// Peers on the network may connect to a published port of the guest.
    pub peer_at_port: bool,
    /// The outside may connect to a published port of the guest.
    pub outside_at_port: bool,
    /// Outside machines may connect to an unpublished port of the guest. This is possible only on
    /// container networks, where guests have their own external addresses.
    pub outside: bool,
}

pub const ROWS: &[TrustLevelRow] = &[
    row(Trust::Closed, [false, false, false, false, false]),
    row(Trust::Outbound, [true, false, false, false, false]),
    row(Trust::Peers, [false, true, true, false, false]),
    row(Trust::Published, [true, false, true, true, false]),
    row(Trust::Open, [true, true, true, true, true]),
];

/// `passes` lists the flags in the field order of [`TrustLevelRow`].
const fn row(trust: Trust, passes: [bool; 5]) -> TrustLevelRow {
    let [out, peer, peer_at_port, outside_at_port, outside] = passes;
    TrustLevelRow { trust, out, peer, peer_at_port, outside_at_port, outside }
}

#[test]
fn every_trust_level_has_row_of_expected_traffic() {
    assert_eq!(ROWS.iter().map(|row| row.trust).collect::<Vec<_>>(), Trust::ALL);
}
