//! Test support: builders of image archives.

#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

use berth_tar::{TarEntry, TarKind, TarWriter, entry};
use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::io::Write as _;

pub const FILE: TarKind = TarKind::File;

pub fn sha(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub fn tar_of(entries: &[(TarEntry, &[u8])]) -> Vec<u8> {
    let mut writer = TarWriter::new(Vec::new());
    for (entry, data) in entries {
        writer.append(entry, *data, data.len() as u64).unwrap();
    }
    writer.finish().unwrap()
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub fn file<'d>(path: &str, data: &'d [u8]) -> (TarEntry, &'d [u8]) {
    (entry(path, FILE), data)
}

pub fn other(path: &str, kind: TarKind) -> (TarEntry, &'static [u8]) {
    (entry(path, kind), &[])
}

pub fn link(path: &str, target: &str) -> (TarEntry, &'static [u8]) {
    other(path, TarKind::Link(target.as_bytes().to_vec()))
}

pub fn symlink(path: &str, target: &str) -> (TarEntry, &'static [u8]) {
    other(path, TarKind::Symlink(target.as_bytes().to_vec()))
}

pub fn config_of(layers: &[Vec<u8>]) -> Vec<u8> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| format!("sha256:{}", sha(layer))).collect();
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux", "config": { "Cmd": ["sh"] },
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    });
    serde_json::to_vec(&config).unwrap()
}

pub type Members = BTreeMap<String, Vec<u8>>;

/// Returns the members of a `docker save` archive, so that a test can corrupt them individually.
pub fn docker_members(layers: &[Vec<u8>], tag: &str) -> Members {
    members_with(config_of(layers), layers, tag)
}

fn members_with(config: Vec<u8>, layers: &[Vec<u8>], tag: &str) -> Members {
    let config_name = format!("{}.json", sha(&config));
    let names: Vec<_> = layers.iter().map(|layer| format!("{}.tar", sha(layer))).collect();
    let manifest = serde_json::json!([
        { "Config": config_name, "RepoTags": [tag], "Layers": names },
    ]);
    let mut members: BTreeMap<_, _> = names.into_iter().zip(layers.iter().cloned()).collect();
    members.insert(config_name, config);
    members.insert("manifest.json".into(), serde_json::to_vec(&manifest).unwrap());
    members
}

pub fn archive_of(members: &Members) -> Vec<u8> {
    let entries: Vec<_> = members.iter().map(|(name, data)| file(name, data)).collect();
    tar_of(&entries)
}

pub fn docker(layers: &[Vec<u8>]) -> Vec<u8> {
    archive_of(&docker_members(layers, "test:1"))
}

/// Builds a `docker save` archive with a config that need not match the layers.
pub fn docker_with(config: Vec<u8>, layers: &[Vec<u8>]) -> Vec<u8> {
    archive_of(&members_with(config, layers, "test:1"))
}

/// Builds a small image archive named `sample:1`, for tests of code that transfers archives.
pub fn sample_archive() -> Vec<u8> {
    let layer = tar_of(&[file("bin/sh", &[1; 200_000]), symlink("sh", "bin/sh")]);
    archive_of(&docker_members(&[layer], "sample:1"))
}
