//! Resolves the dependencies and the load order of kernel modules.
//!
//! A kernel package contains no `modules.dep`. That file is generated when a kernel is installed,
//! which berth never does. The dependencies are therefore read from the modules themselves.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::elf;
use crate::process::command;

pub const BUILTIN: &str = "modules.builtin";

/// A kernel module, ready to be added to the initramfs.
#[derive(Debug, PartialEq, Eq)]
pub struct Module {
    /// The module name with underscores, as the kernel shows it.
    pub name: String,
    /// The uncompressed module file.
    pub bytes: Vec<u8>,
}

/// The modules of one kernel.
pub struct ModuleTree {
    files: BTreeMap<String, PathBuf>,
    builtin: BTreeSet<String>,
    /// The raw contents of `modules.builtin`.
    builtin_list: String,
    aliases: OnceCell<BTreeMap<String, String>>,
}

/// The metadata that a kernel module declares.
#[derive(Debug, Default, PartialEq, Eq)]
struct ModuleInfo {
    depends: Vec<String>,
    /// Optional modules (`softdep pre:`) that are loaded before this module if the kernel has them.
    soft_depends: Vec<String>,
    aliases: Vec<String>,
}

impl ModuleTree {
    /// Reads `lib/modules/RELEASE`.
    pub fn read(folder: &Path) -> Result<ModuleTree> {
        let mut files = BTreeMap::new();
        collect(folder, &mut files)
            .with_context(|| format!("cannot list the modules in {}", folder.display()))?;
        let list = folder.join(BUILTIN);
        let builtin_list =
            fs::read_to_string(&list).with_context(|| format!("cannot read {}", list.display()))?;
        let builtin =
            builtin_list.lines().filter_map(|line| module_name(Path::new(line))).collect();
        Ok(ModuleTree { files, builtin, builtin_list, aliases: OnceCell::new() })
    }

    /// Returns a module's uncompressed file, or `None` if it is built into the kernel.
    pub fn module(&self, name: &str) -> Result<Option<Vec<u8>>> {
        if self.builtin.contains(name) {
            return Ok(None);
        }
        let file =
            self.files.get(name).with_context(|| format!("this kernel has no module {name}"))?;
        uncompressed(file).map(Some)
    }

    /// Returns the wanted modules and their dependencies, with each module after its dependencies.
    /// Built-in modules are omitted. An unknown name is an error.
    pub fn load_order(&self, wanted: &[String]) -> Result<Vec<Module>> {
        let mut order = Vec::new();
        let mut seen = BTreeSet::new();
        for name in wanted {
            let name =
                self.resolve(name)?.with_context(|| format!("this kernel has no module {name}"))?;
            self.visit(&name, &mut seen, &mut order)?;
        }
        Ok(order)
    }

    /// Writes every module to `folder` as `NAME.ko`, for guests to load on demand.
    /// [`ModuleTree::read`] can read the resulting folder too.
    ///
    /// Returns the text of the index in which guests look up module names. The index has lines
    /// `module NAME DEPENDENCY...`, with the dependencies in load order, and `alias PATTERN NAME`.
    pub fn export(&self, folder: &Path) -> Result<String> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        fs::write(folder.join(BUILTIN), &self.builtin_list)
            .with_context(|| format!("cannot write to {}", folder.display()))?;
        let mut all = BTreeMap::new();
        for (name, file) in &self.files {
            let (bytes, target) = (uncompressed(file)?, folder.join(format!("{name}.ko")));
            let is_plain = file.extension().is_some_and(|extension| extension == "ko");
            if !is_plain || fs::hard_link(file, &target).is_err() {
                fs::write(&target, &bytes)
                    .with_context(|| format!("cannot write {}", target.display()))?;
            }
            all.insert(name.as_str(), module_info(&bytes).unwrap_or_default());
        }
        let mut lines = Vec::new();
        for (name, info) in &all {
            let mut order = Vec::new();
            dependencies(&all, name, &mut BTreeSet::new(), &mut order);
            order.rotate_right(1);
            lines.push(format!("module {}\n", order.join(" ")));
            // Omit module aliases that contain a colon. They identify hardware devices, which a
            // guest does not have.
            let aliases = info.aliases.iter().filter(|alias| !alias.contains([':', ' ']));
            lines.extend(aliases.map(|it| format!("alias {} {name}\n", it.replace('-', "_"))));
        }
        Ok(lines.concat())
    }

    fn visit(
        &self,
        name: &str,
        seen: &mut BTreeSet<String>,
        order: &mut Vec<Module>,
    ) -> Result<()> {
        if self.builtin.contains(name) || !seen.insert(name.to_owned()) {
            return Ok(());
        }
        let file = self.files.get(name).with_context(|| {
            format!(
                "cannot find the file of module \
             {name}"
            )
        })?;
        let bytes = uncompressed(file)?;
        let info = module_info(&bytes)
            .with_context(|| format!("{} is not a kernel module", file.display()))?;
        for soft_dependency in &info.soft_depends {
            if let Some(soft_dependency) = self.resolve(soft_dependency)? {
                self.visit(&soft_dependency, seen, order)?;
            }
        }
        for needed in &info.depends {
            let needed = self
                .resolve(needed)?
                .with_context(|| format!("module {name} depends on {needed}, which is missing"))?;
            self.visit(&needed, seen, order)?;
        }
        order.push(Module { name: name.to_owned(), bytes });
        Ok(())
    }

    /// Resolves a module name or an alias to a module name.
    fn resolve(&self, name: &str) -> Result<Option<String>> {
        let plain = name.replace('-', "_");
        if self.files.contains_key(&plain) || self.builtin.contains(&plain) {
            return Ok(Some(plain));
        }
        if self.aliases.get().is_none() {
            let mut aliases = BTreeMap::new();
            for (module, file) in &self.files {
                for alias in module_info(&uncompressed(file)?).unwrap_or_default().aliases {
                    aliases.entry(alias).or_insert_with(|| module.clone());
                }
            }
            self.aliases.get_or_init(|| aliases);
        }
        Ok(self.aliases.get().and_then(|aliases| aliases.get(name).cloned()))
    }
}

/// Appends the hard and soft dependencies of module `name` to the load order, and then `name`
/// itself. Modules without a file are built in or absent, and are skipped.
fn dependencies<'a>(
    all: &BTreeMap<&'a str, ModuleInfo>,
    name: &str,
    seen: &mut BTreeSet<&'a str>,
    order: &mut Vec<&'a str>,
) {
    let Some((name, info)) = all.get_key_value(name.replace('-', "_").as_str()) else { return };
    if seen.insert(name) {
        for needed in info.soft_depends.iter().chain(&info.depends) {
            dependencies(all, needed, seen, order);
        }
        order.push(name);
    }
}

/// Parses a list with one module name per line. `#` starts a comment.
pub fn parse_wanted(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    lines.filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

fn collect(folder: &Path, files: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            collect(&path, files)?;
        } else if let Some(name) = module_name(&path) {
            files.insert(name, path);
        }
    }
    Ok(())
}

/// Returns the module name for a file, such as `virtio_rng` for `virtio-rng.ko.xz`.
fn module_name(file: &Path) -> Option<String> {
    let (name, rest) = file.file_name()?.to_str()?.split_once(".ko")?;
    matches!(rest, "" | ".xz" | ".zst" | ".gz").then(|| name.replace('-', "_"))
}

/// Reads a module and decompresses it if needed. Newer Debian kernels ship compressed modules, but
/// the guest agent loads only uncompressed modules.
fn uncompressed(file: &Path) -> Result<Vec<u8>> {
    let program = match file.extension().and_then(|extension| extension.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        Some("gz") => "gzip",
        _ => return fs::read(file).with_context(|| format!("cannot read {}", file.display())),
    };
    let output =
        command(program).arg("-dc").arg(file).output().with_context(|| {
            format!("cannot run {program}; install it to unpack kernel modules")
        })?;
    if !output.status.success() {
        bail!("{program} cannot unpack {}", file.display());
    }
    Ok(output.stdout)
}

fn module_info(module: &[u8]) -> Option<ModuleInfo> {
    let mut info = ModuleInfo::default();
    for field in elf::section(module, ".modinfo")?.split(|byte| *byte == 0) {
        let Some((key, value)) = std::str::from_utf8(field).ok().and_then(|it| it.split_once('='))
        else {
            continue;
        };
        match key {
            "depends" => info.depends.extend(list(value, ',')),
            "softdep" => info.soft_depends.extend(pre_softdeps(value)),
            "alias" => info.aliases.push(value.to_owned()),
            _ => {}
        }
    }
    Some(info)
}

/// Parses the `pre:` list of a `softdep` value. For example, `pre: a b post: c` gives `a` and `b`.
fn pre_softdeps(value: &str) -> Vec<String> {
    let words = value.split_whitespace().skip_while(|word| *word != "pre:").skip(1);
    words.take_while(|word| !word.ends_with(':')).map(str::to_owned).collect()
}

fn list(value: &str, separator: char) -> Vec<String> {
    value.split(separator).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elf::tests::file_with_section;

    /// Creates a module tree from pairs of a path and `.modinfo` fields.
    fn tree(files: &[(&str, &str)], builtin: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (path, fields) in files {
            let path = folder.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let modinfo = fields.replace(' ', "\0").replace('~', " ");
            fs::write(path, file_with_section(".modinfo", modinfo.as_bytes())).unwrap();
        }
        fs::write(folder.path().join("modules.builtin"), builtin).unwrap();
        folder
    }

    /// Returns the load order for `wanted` as space-separated names.
    fn check(files: &[(&str, &str)], builtin: &str, wanted: &str) -> Result<String> {
        let folder = tree(files, builtin);
        let order = ModuleTree::read(folder.path())?.load_order(&parse_wanted(wanted))?;
        Ok(order.into_iter().map(|module| module.name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn modules_load_once_and_after_their_dependencies() {
        let files = [
            ("kernel/blk.ko", "depends=ring,core name=blk"),
            ("kernel/net.ko", "depends=ring,failover"),
            ("kernel/ring.ko", "depends=core"),
            ("kernel/deep/core.ko", "depends="),
            ("kernel/failover.ko", "depends="),
            ("kernel/other.ko", "depends="),
        ];
        assert_eq!(check(&files, "", "blk\nnet").unwrap(), "core ring blk failover net");
    }

    #[test]
    fn dashes_and_underscores_are_equivalent_in_names() {
        let files = [("virtio-rng.ko", "depends=virtio_ring"), ("virtio-ring.ko", "depends=")];
        assert_eq!(check(&files, "", "virtio_rng").unwrap(), "virtio_ring virtio_rng");
    }

    #[test]
    fn built_in_modules_are_omitted() {
        let files = [("overlay.ko", "depends=crc32c_generic")];
        let builtin = "kernel/fs/ext4/ext4.ko\nkernel/crypto/crc32c-generic.ko\n";
        assert_eq!(check(&files, builtin, "ext4\noverlay").unwrap(), "overlay");
    }

    #[test]
    fn soft_dependency_resolves_by_alias_and_may_be_absent() {
        let files = [
            ("fs.ko", "depends= softdep=pre:~crc32c~gone~post:~late"),
            ("crc.ko", "alias=crc32c depends="),
            ("late.ko", "depends="),
        ];
        assert_eq!(check(&files, "", "fs").unwrap(), "crc fs");
    }

    #[test]
    fn error_for_unknown_module_includes_module_name() {
        assert_eq!(
            check(&[], "", "# a comment\n\nnothing # here").unwrap_err().to_string(),
            "this kernel has no module nothing"
        );
    }

    #[test]
    fn error_for_missing_dependency_names_module_and_dependency() {
        let error = check(&[("fs.ko", "depends=gone")], "", "fs").unwrap_err().to_string();
        assert_eq!(error, "module fs depends on gone, which is missing");
    }

    #[test]
    fn export_writes_all_modules_and_omits_hardware_aliases() {
        let files = [
            ("net/nf-nat.ko", "depends=track,built_in alias=nft-chain-2-nat alias=pci:v1*"),
            ("net/track.ko", "depends=crc"),
            ("lib/crc.ko", "depends="),
        ];
        let (source, target) = (tree(&files, ""), tempfile::tempdir().unwrap());
        let index = ModuleTree::read(source.path()).unwrap().export(target.path()).unwrap();
        let expected =
            "module crc\nmodule nf_nat crc track\nalias nft_chain_2_nat nf_nat\nmodule track crc\n";
        assert_eq!(index, expected);
        assert!(target.path().join("nf_nat.ko").is_file());
    }
}
