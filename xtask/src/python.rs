//! Python programs that the checks use. Each has a virtual environment in the cache, so that nothing is
//! installed into the system's Python.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, find, succeed};
use crate::steps::print_progress;

/// A PyPI package and its program. The version is pinned, because another version would report
/// different findings.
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
/// Conda's installer, as a library.
pub const RATTLER: Program = Program { name: "py-rattler", version: "0.30.0" };

impl Program {
    /// Returns the program's path: the installed program if there is one, or else a copy that is
    /// fetched on first use.
    pub fn prepare(&self, cache: &Cache) -> Result<PathBuf> {
        let Program { name, version } = self;
        if let Some(installed) = find(name) {
            return Ok(installed);
        }
        let environment = cache.path(Path::new(name).join(version));
        let program = environment.join("bin").join(name);
        if !program.is_file() {
            print_progress(&format!("fetching {name} {version} (into the cache, not installed)"));
            // Install directly into the final directory instead of renaming a temporary one,
            // because a Python virtual environment embeds its own path.
            self.install(&environment).with_context(|| {
                format!(
                    "cannot create {}; check that the Python package index is reachable",
                    environment.display()
                )
            })?;
        }
        Ok(program)
    }

    /// Creates the environment from scratch, discarding anything that an interrupted run left.
    pub fn install(&self, environment: &Path) -> Result<()> {
        let mut virtualenv = command("virtualenv");
        virtualenv
            .args(["--quiet", "--clear"])
            .arg(environment)
            .stdout(Stdio::from(std::io::stderr()));
        succeed(&mut virtualenv)?;
        let mut pip = command(environment.join("bin/pip"));
        pip.args(["install", "--quiet", "--disable-pip-version-check"]);
        pip.arg(format!("{}=={}", self.name, self.version));
        succeed(pip.stdout(Stdio::from(std::io::stderr())))
    }
}
