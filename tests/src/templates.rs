//! Shares VM templates between the cells of one test run.
//!
//! Without its template, the first container of each size boots cold on every host while the
//! template is built. That costs a cell half a minute of CPU under TCG. So when a cell ends, it
//! leaves the templates of the two common sizes in the directory `BERTH_TEMPLATES`, and later cells
//! start with them. Templates are read-only, so hard links are enough. Sharing only saves time: a
//! cell that gets no template builds its own.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, Demand};
use berth_node_hypervisor::qemu::clones::{NetworkBackend, TemplateKind};

/// The directory of shared templates for one network driver.
pub struct Templates(PathBuf);

impl Templates {
    /// Returns the shared VM templates for a cell with these `berth up` arguments. Returns `None`
    /// if `BERTH_TEMPLATES` is unset, or if the cell's hosts use different network drivers, because
    /// a starting node deletes the templates made for another driver.
    pub fn shared(arguments: &[String]) -> Option<Templates> {
        let mut drivers = arguments.windows(2).filter(|pair| pair[0] == "--network-driver");
        let has_namespaces =
            rustix::process::geteuid().is_root() && !arguments.iter().any(|it| it == "processes");
        let default = if has_namespaces { "kernel" } else { "switch" };
        let driver = drivers.next().map_or(default, |pair| &pair[1]);
        let directory = std::env::var_os("BERTH_TEMPLATES").filter(|_| drivers.count() == 0)?;
        Some(Templates(Path::new(&directory).join(driver)))
    }

    /// Links the shared templates into a cell's state directory, and returns the copies.
    pub fn copy_into(&self, state: &Path) -> Vec<PathBuf> {
        link_all(&self.0, &state.join("templates"))
    }

    pub fn collect_from(&self, state: &Path) {
        link_all(&state.join("templates"), &self.0);
    }
}

fn link_all(from: &Path, to: &Path) -> Vec<PathBuf> {
    let templates = fs::read_dir(from).into_iter().flatten().flatten();
    let common = templates.filter(|entry| is_common(&entry.path()));
    let copies = common.map(|entry| (entry.path(), to.join(entry.file_name())));
    copies.filter_map(|(template, copy)| link(&template, &copy).ok().map(|()| copy)).collect()
}

/// Whether a directory is a finished VM template of one of the two common sizes: the default
/// container memory, or `-m 64m`.
fn is_common(template: &Path) -> bool {
    let is_hidden =
        template.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
    let sizes = [EndpointDefaults::default().memory, Bytes::mib(64)];
    let classes = sizes.map(|memory| Demand { memory, ..Demand::default() }.memory_class());
    let kind = fs::read(template.join("kind.json")).ok().filter(|_| !is_hidden);
    kind.and_then(|kind| serde_json::from_slice::<TemplateKind>(&kind).ok()).is_some_and(|kind| {
        kind.vcpus == 1 && kind.network == NetworkBackend::Switch && classes.contains(&kind.memory)
    })
}

/// Copies a template atomically, using hard links. Fails if the copy exists.
fn link(template: &Path, copy: &Path) -> io::Result<()> {
    let parent = copy.parent().expect("a template is in a directory");
    fs::create_dir_all(parent)?;
    let partial = tempfile::Builder::new().prefix(".linking").tempdir_in(parent)?;
    for file in fs::read_dir(template)? {
        let file = file?;
        fs::hard_link(file.path(), partial.path().join(file.file_name()))?;
    }
    fs::rename(partial.path(), copy)
}
