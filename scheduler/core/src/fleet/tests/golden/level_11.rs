//! Golden tests of the stored formats of feature level 11.

use super::super::extensions::{container, endpoint_settings, marked_cell, records, set};
use super::*;
use berth_model::{Change, Extension, Record, Setting};
use berth_wire::codec::encode;

#[test]
fn level_11_command_encodings_are_stable() {
    let mut all = endpoint_settings();
    all.set(Setting::Applied);
    let (record, remove) = (Record::Endpoint(ENDPOINT), all.kinds().collect());
    let change = CommandBody::ChangeSettings { record, set: all, remove };
    let extension = Extension::from(Setting::Privileged);
    let create = CommandBody::create_container(container(1), extension, FeatureLevel::EXTENSIONS);
    for body in [&change, &create] {
        let command = command(ENDPOINT, body.clone());
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
    }
    let all =
        [encode(&change), encode(&create), encode(&records()), encode(&Change::SettingsChanged)];
    expect![[r#"
        550110010101010101010101010101010101010700010464696e6402fbc40903fb00040405060700010203040506
        5620010101010101010101010101010101010101010101010101010101010101010104766d2d312001010101010101010101010101010101010101010101010101010101010101010e62757379626f783a6c61746573740001047472756500000000000000000f00fbe803fc0000002000000000fd00000080020000000000000000000000000001000000000000fc000000040000000000000000000100
        00100202020202020202020202020202020201100101010101010101010101010101010102200101010101010101010101010101010101010101010101010101010101010101031001010101010101010101010101010101042001010101010101010101010101010101010101010101010101010101010101010510010101010101010101010101010101010764656661756c7406100101010101010101010101010101010106686f75726c79
        24"#]].assert_eq(&all.map(|bytes| hex(&bytes)).join("\n"));
}

#[test]
fn snapshot_encoding_version_8_is_stable() {
    let mut cell = marked_cell();
    cell.apply_as_system(set(Record::Endpoint(ENDPOINT), endpoint_settings())).unwrap();
    let (bytes, hash) = (cell.fleet.encode(), cell.fleet.state_hash());
    assert_eq!(bytes[2..4], [8, 0]);
    let digest: [u8; 32] = <sha2::Sha256 as sha2::Digest>::digest(&bytes).into();
    expect!["sha256 1c5fe1164815f7b58373de6452f1d2330d2c2770a24109cbb7180def9ab0ef77, state hash bfd2e10308d7ad3d"].assert_eq(&format!("sha256 {}, state hash {hash:016x}", hex(&digest)));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert!(decoded.extensions().eq(cell.fleet.extensions()));
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, hash));
}
