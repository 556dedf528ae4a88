//! Golden tests of the stored formats of feature level 6.

use super::*;
use berth_model::monitoring::ListenAddress;

#[test]
fn level_6_command_and_snapshot_encodings_are_stable() {
    let address = ListenAddress { address: "192.0.2.1:7101".parse().unwrap(), tls: true };
    let body = CommandBody::AdvertiseApi { replica: 1, address };
    let command = command(EndpointId::SYSTEM, body.clone());
    let bytes = encode_command(&command);
    assert_eq!(decode_command(&bytes).unwrap(), command);
    expect!["0101040072b26eae0210000000000000000000000000000000001003030303030303030303030303030303000000004d0100c0000201fbbd1b01"].assert_eq(&hex(&bytes));

    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::API_ADDRESSES);
    cell.apply(speaks(1, FeatureLevel::API_ADDRESSES)).unwrap();
    cell.apply_as_system(body).unwrap();
    let (bytes, hash) = (cell.fleet.encode(), cell.fleet.state_hash());
    assert_eq!(bytes[2..4], [7, 0]);
    let digest: [u8; 32] = <sha2::Sha256 as sha2::Digest>::digest(&bytes).into();
    expect!["sha256 346ee1ecba2136db7cfe72d2174ec14cad409a41184a2cb5bf6defe2fdb47c69, state hash c820e3278c37655d"].assert_eq(&format!("sha256 {}, state hash {hash:016x}", hex(&digest)));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert_eq!(decoded.api_address(1), Some(address));
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, hash));
}
