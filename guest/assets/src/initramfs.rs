//! Builds the initramfs: the guest agent as `/init`, and the kernel modules that the agent loads
//! first.
//!
//! The modules are stored as `/modules/NAME.ko`. `/modules/order` lists the boot modules in load
//! order, one per line, and `/modules/nfs` lists the modules of the NFS client. `/modules/index`
//! lists the modules that a guest can fetch from its node.
//!
//! The output is reproducible. It is not compressed, because decompression would cost the guest
//! more time than the host would save on reading it.

use std::io::Write;

use anyhow::{Context, Result};
use cpio::newc::{Builder, ModeFileType, trailer};

use crate::kernel_modules::Module;

/// Mount point directories that the initramfs contains, so that they exist before the guest agent
/// runs.
const DIRECTORIES: [&str; 6] = ["dev", "proc", "sys", "run", "tmp", "modules"];

pub fn build(agent: &[u8], boot: &[Module], nfs: &[Module], index: &str) -> Result<Vec<u8>> {
    let mut archive = Archive { bytes: Vec::new(), entries: 0 };
    for directory in DIRECTORIES {
        archive.add(directory, ModeFileType::Directory, 0o755, &[])?;
    }
    archive.add("init", ModeFileType::Regular, 0o755, agent)?;
    archive.add("modules/index", ModeFileType::Regular, 0o644, index.as_bytes())?;
    for (list, modules) in [("modules/nfs", nfs), ("modules/order", boot)] {
        let mut order = String::new();
        for module in modules {
            let file = format!("{}.ko", module.name);
            archive.add(&format!("modules/{file}"), ModeFileType::Regular, 0o644, &module.bytes)?;
            order += &format!("{file}\n");
        }
        archive.add(list, ModeFileType::Regular, 0o644, order.as_bytes())?;
    }
    Ok(trailer(archive.bytes)?)
}

struct Archive {
    bytes: Vec<u8>,
    entries: u32,
}

impl Archive {
    fn add(&mut self, name: &str, kind: ModeFileType, mode: u32, bytes: &[u8]) -> Result<()> {
        self.entries += 1;
        let size = u32::try_from(bytes.len()).context("too large for an initramfs")?;
        let entry = Builder::new(name).ino(self.entries).mode(mode).set_mode_file_type(kind);
        let mut writer = entry.write(std::mem::take(&mut self.bytes), size);
        writer.write_all(bytes)?;
        self.bytes = writer.finish()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cpio::newc::Reader;
    use std::io::Read;

    fn check(modules: &[&str]) -> Vec<(String, u32, String)> {
        let module = |name: &&str| Module { name: (*name).to_owned(), bytes: b"code".to_vec() };
        let modules: Vec<Module> = modules.iter().map(module).collect();
        let nfs = [module(&"nfsv4")];
        let archive = build(b"agent", &modules, &nfs, "module tun\n").unwrap();
        assert_eq!(archive, build(b"agent", &modules, &nfs, "module tun\n").unwrap());
        let mut rest = archive.as_slice();
        let mut entries = Vec::new();
        loop {
            let mut reader = Reader::new(rest).unwrap();
            if reader.entry().is_trailer() {
                return entries;
            }
            let mut text = String::new();
            reader.read_to_string(&mut text).unwrap();
            let entry = reader.entry();
            entries.push((entry.name().to_owned(), entry.mode(), text));
            rest = reader.finish().unwrap();
        }
    }

    #[test]
    fn archive_has_agent_as_init_and_modules_in_load_order() {
        let entries = check(&["virtio_ring", "virtio_blk"]);
        let find = |name: &str| entries.iter().find(|entry| entry.0 == name).unwrap();
        assert_eq!(find("init"), &("init".into(), 0o100755, "agent".into()));
        assert_eq!(find("modules/virtio_blk.ko").1, 0o100644);
        assert_eq!(find("modules/order").2, "virtio_ring.ko\nvirtio_blk.ko\n");
        assert_eq!((&*find("modules/nfs").2, &*find("modules/nfsv4.ko").2), ("nfsv4.ko\n", "code"));
        assert_eq!(find("modules/index").2, "module tun\n");
        assert_eq!(find("dev").1, 0o040755);
    }

    #[test]
    fn order_file_is_empty_without_boot_modules() {
        let entries = check(&[]);
        assert_eq!(entries.last().unwrap(), &("modules/order".into(), 0o100644, String::new()));
    }
}
