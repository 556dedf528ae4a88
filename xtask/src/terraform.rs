//! OpenTofu and its Docker provider, which are fetched from conda-forge into the cache.

use std::ffi::OsString;

use anyhow::Result;

use crate::cache::Cache;
use crate::conda;

/// The module of the tests that need them.
pub const TEST: &str = "terraform::";
const PROVIDER: &str = "plugins/registry.terraform.io/hashicorp/docker/4.2.0/linux_amd64/\
                        terraform-provider-docker_v4.2.0";

/// Returns the environment variables with the paths of both programs.
pub fn prepare(cache: &Cache) -> Result<[(String, OsString); 2]> {
    let tofu = conda::program(cache, "opentofu", "1.11.5", "tofu")?;
    let provider = conda::file(cache, "terraform-provider-docker", "4.2.0", PROVIDER)?;
    Ok([("TOFU".to_owned(), tofu.into()), ("TOFU_DOCKER".to_owned(), provider.into())])
}
