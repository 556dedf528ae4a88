//! `cargo xtask images`: builds real images without a registry, as archives for `docker load`.
//!
//! [`recipes`] defines the images. [`debian`] and [`busybox`] build file trees ([`tree`]),
//! [`layer`] writes trees as tar files, and [`archive`] packs layers into an image. The output
//! directory is named after the recipes, so the images are built once. Their packages have the
//! versions that Debian's archive had at that time.

mod archive;
mod busybox;
mod debian;
mod hello;
mod layer;
mod recipes;
mod tree;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, anyhow};
use sha2::{Digest, Sha256};

use crate::cache::Cache;
use crate::images::recipes::{Content, NEWER_SUITE, RECIPES, Recipe, SUITE};
use crate::images::tree::Tree;
use crate::packages::Apt;
use crate::steps::print_progress;

/// The source files that define the images. Their hash, excluding test modules, is the cache key.
const SOURCES: [&str; 7] = [
    include_str!("archive.rs"),
    include_str!("busybox.rs"),
    include_str!("debian.rs"),
    include_str!("hello.rs"),
    include_str!("layer.rs"),
    include_str!("recipes.rs"),
    include_str!("tree.rs"),
];

/// Which images to build. Each set contains the sets before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageSet {
    /// Only busybox, which builds in a second.
    Busybox,
    /// The images that the ordinary test run loads. They need only one of the nine Debian root file
    /// systems.
    Basic,
    All,
}

impl ImageSet {
    fn of(recipe: &Recipe) -> ImageSet {
        match recipe.name {
            "busybox" => ImageSet::Busybox,
            "hello-world" | "dockerd" => ImageSet::Basic,
            _ => ImageSet::All,
        }
    }
}

/// Returns the archive of the busybox image.
pub fn prepare_busybox(cache: &Cache, apt: &Apt) -> Result<PathBuf> {
    Ok(prepare(cache, apt, ImageSet::Busybox)?.join("busybox.tar"))
}

/// Builds the image set unless it is cached, and returns its directory. The directory holds only
/// this set's images, so a test that loads an image outside its set always fails, even on a machine
/// that has cached all images.
pub fn prepare(cache: &Cache, apt: &Apt, set: ImageSet) -> Result<PathBuf> {
    let (entry, smaller) = entry(set);
    if cache.path(&entry).is_dir() {
        return Ok(cache.path(&entry));
    }
    let busybox = apt.unpacked(cache, "busybox-static", false)?;
    let smaller = smaller.map(|smaller| prepare(cache, apt, smaller)).transpose()?;
    let recipes: Vec<_> = RECIPES.iter().filter(|recipe| ImageSet::of(recipe) == set).collect();
    cache.publish(&entry, |folder| {
        for archive in smaller.map(fs::read_dir).transpose()?.into_iter().flatten() {
            let archive = archive?;
            fs::hard_link(archive.path(), folder.join(archive.file_name()))?;
        }
        let work = folder.join(".work");
        fs::create_dir(&work).with_context(|| format!("cannot create {}", work.display()))?;
        let bootstraps = Bootstraps::run(&work, &recipes)?;
        for recipe in &recipes {
            let file = folder.join(format!("{}.tar", recipe.name));
            let layers = layers(recipe, &bootstraps, &busybox)
                .and_then(|layers| archive::write(&file, &work, recipe, &layers))
                .with_context(|| format!("cannot build the image {}", recipe.name))?;
            let size = file.metadata()?.len().div_ceil(1 << 20);
            print_progress(&format!("image {}: {layers} layer(s), {size} MiB", recipe.name));
        }
        fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))
    })
}

pub fn is_cached(cache: &Cache, set: ImageSet) -> bool {
    cache.path(entry(set).0).is_dir()
}

/// Returns the set's path in the cache, and the next smaller set.
fn entry(set: ImageSet) -> (PathBuf, Option<ImageSet>) {
    let (folder, smaller) = match set {
        ImageSet::Busybox => ("busybox", None),
        ImageSet::Basic => ("basic-images", Some(ImageSet::Busybox)),
        ImageSet::All => ("images", Some(ImageSet::Basic)),
    };
    let mut key = Sha256::new();
    for source in SOURCES {
        let program = source.split("#[cfg(test)]").next().unwrap_or_default();
        key.update(Sha256::digest(program));
    }
    let entry = Path::new(folder).join(hex::encode(&key.finalize()[..8]));
    (entry, smaller)
}

/// The Debian file systems that the recipes are based on. They are built in parallel, because each
/// takes about 20 seconds.
struct Bootstraps {
    trees: Vec<(&'static [&'static str], Tree)>,
}

impl Bootstraps {
    fn run(work: &Path, recipes: &[&Recipe]) -> Result<Bootstraps> {
        let mut wanted: BTreeSet<(&str, &'static [&'static str])> = BTreeSet::new();
        for recipe in recipes {
            if let Content::Debian { packages, .. } = recipe.content {
                wanted.extend([(SUITE, &[][..]), (SUITE, packages)]);
            } else if let Content::Newer { packages } = recipe.content {
                wanted.insert((NEWER_SUITE, packages));
            }
        }
        let trees = thread::scope(|scope| {
            let runs: Vec<_> = wanted
                .into_iter()
                .map(|(suite, packages)| {
                    let run = scope.spawn(move || debian::bootstrap(work, suite, packages));
                    (packages, run)
                })
                .collect();
            runs.into_iter()
                .map(|(packages, run)| {
                    let outcome = run
                        .join()
                        .map_err(|_| anyhow!("the bootstrap of {packages:?} panicked"))?;
                    Ok((packages, outcome?))
                })
                .collect::<Result<Vec<_>>>()
        })?;
        Ok(Bootstraps { trees })
    }

    fn with(&self, packages: &[&str]) -> Result<&Tree> {
        let made = self.trees.iter().find(|(made, _)| *made == packages);
        made.map(|(_, tree)| tree).context("this file system was not bootstrapped")
    }
}

/// The layers of an image, lowest first.
fn layers(recipe: &Recipe, bootstraps: &Bootstraps, busybox: &Path) -> Result<Vec<Tree>> {
    Ok(match recipe.content {
        Content::Busybox => vec![busybox::tree(busybox)?],
        Content::Hello => vec![hello::tree()],
        Content::Newer { packages } => vec![bootstraps.with(packages)?.clone()],
        Content::Debian { packages, adjust } => {
            let base = bootstraps.with(&[])?;
            let mut layers = vec![base.clone()];
            if !packages.is_empty() {
                let mut full_tree = bootstraps.with(packages)?.clone();
                adjust(&mut full_tree);
                layers.push(full_tree.layer_over(base));
            }
            layers
        }
    })
}
