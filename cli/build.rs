//! Places the static guest agent where `setup::assets` embeds it.
//!
//! `BERTH_AGENT` may name a prebuilt agent. Otherwise the feature `agent` builds the agent in a
//! nested Cargo run, because it needs different compiler flags. Without either, the file is empty.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const TARGET: &str = "x86_64-unknown-linux-gnu";
const FLAGS: &str = "-C target-feature=+crt-static -C relocation-model=static";
const SOURCES: [&str; 6] =
    ["guest/src", "guest/Cargo.toml", "model/src", "wire/src", "node/tar/src", "Cargo.lock"];

fn main() -> Result<(), Box<dyn Error>> {
    // `cli/client` compiles the same sources without this.
    println!("cargo::rustc-cfg=server");
    println!("cargo::rerun-if-env-changed=BERTH_AGENT");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("Cargo has not set OUT_DIR")?);
    let agent = match env::var("BERTH_AGENT") {
        Ok(file) => {
            println!("cargo::rerun-if-changed={file}");
            fs::read(file)?
        }
        Err(_) if env::var_os("CARGO_FEATURE_AGENT").is_some() => build(&out.join("target"))?,
        Err(_) => Vec::new(),
    };
    Ok(fs::write(out.join("agent"), agent)?)
}

fn build(target: &Path) -> Result<Vec<u8>, Box<dyn Error>> {
    for source in SOURCES {
        println!("cargo::rerun-if-changed=../{source}");
    }
    let mut cargo = Command::new(env::var_os("CARGO").ok_or("Cargo has not set CARGO")?);
    cargo.args([
        "build",
        "--locked",
        "--package=berth-guest",
        "--profile=guest",
        "--target",
        TARGET,
    ]);
    cargo.arg("--target-dir").arg(target).current_dir("..").env("RUSTFLAGS", FLAGS);
    // Keep the outer Cargo run's settings out of the nested build. `cargo clippy` sets
    // `RUSTC_WORKSPACE_WRAPPER`, and `CARGO_ENCODED_RUSTFLAGS` would override `RUSTFLAGS`.
    cargo.env_remove("CARGO_ENCODED_RUSTFLAGS").env_remove("RUSTC_WORKSPACE_WRAPPER");
    if !cargo.status()?.success() {
        return Err("the guest agent could not be built".into());
    }
    Ok(fs::read(target.join(TARGET).join("guest/berth-guest"))?)
}
