//! Python programs that the checks use. Each has a virtual environment in the cache, so that nothing is
//! installed into the system's Python.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, find, succeed};
use crate::steps::say;

/// A package on PyPI and its program. Another version finds other things, so it is raised on purpose.
pub struct Program {
    name: &'static str,
    version: &'static str,
}

/// Tests the placement API from its OpenAPI document.
pub const SCHEMATHESIS: Program = Program { name: "schemathesis", version: "4.32.5" };
/// Lints the Python files.
pub const RUFF: Program = Program { name: "ruff", version: "0.17.8" };
/// Checks the types of the benchmarks.
pub const MYPY: Program = Program { name: "mypy", version: "2.5.0" };

impl Program {
    /// The file to run: the machine's own, else one that is fetched the first time.
    pub fn prepare(&self, cache: &Cache) -> Result<PathBuf> {
        let Program { name, version } = self;
        if let Some(there) = find(name) {
            return Ok(there);
        }
        let environment = cache.path(Path::new(name).join(version));
        let program = environment.join("bin").join(name);
        if !program.is_file() {
            say(&format!("fetching {name} {version} (into the cache, not installed)"));
            // Not published under another name: such an environment holds its own path.
            self.install(&environment).with_context(|| {
                format!(
                    "cannot create {}; check that the Python package index is reachable",
                    environment.display()
                )
            })?;
        }
        Ok(program)
    }

    /// Made anew whatever an interrupted run left there.
    fn install(&self, environment: &Path) -> Result<()> {
        let mut make = command("virtualenv");
        make.args(["--quiet", "--clear"]).arg(environment).stdout(Stdio::from(std::io::stderr()));
        succeed(&mut make)?;
        let mut pip = command(environment.join("bin/pip"));
        pip.args(["install", "--quiet", "--disable-pip-version-check"]);
        pip.arg(format!("{}=={}", self.name, self.version));
        succeed(pip.stdout(Stdio::from(std::io::stderr())))
    }
}
