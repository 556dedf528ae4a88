//! `cargo xtask`: the build steps that Cargo does not cover.
//!
//! It installs missing packages, unpacks the guest kernel, builds the guest agent and its
//! initramfs, builds images for trials and tests, and runs all required checks. Progress goes to
//! standard error, and only results for scripts go to standard output. Of berth's crates it depends
//! only on `berth-assets`, so it builds quickly and works while the others do not compile.

#![allow(clippy::print_stdout, reason = "a command line program prints results to standard output")]

mod arguments;
mod assets;
mod bench;
mod bench_etcd;
#[cfg(test)]
mod build_cache_tests;
mod cargo;
mod ceph;
mod compose;
mod conda;
mod console;
mod fuzz;
mod images;
mod lab;
mod lint;
mod nextest;
mod package;
mod python;
mod qemu;
mod release;
mod release_check;
mod seaweedfs;
mod steps;
mod suites;
mod terraform;
mod test;
mod tools;
mod up;

use std::process::ExitCode;

use anyhow::Result;
use berth_assets::{cache, packages, process};

use crate::arguments::{Command, USAGE};
use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::packages::Apt;
use crate::steps::Steps;

fn main() -> ExitCode {
    match Command::parse(std::env::args_os().skip(1)).and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nerror: {error}");
            for cause in error.chain().skip(1) {
                eprintln!("  because: {cause}");
            }
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Help => print!("{USAGE}\n{}", test::parts::help()),
        Command::Up { install, release, arguments } => up::up(install, release, arguments)?,
        Command::Test { install, options } => test::test(install, &options)?,
        Command::Lint { install } => lint::run(install)?,
        Command::Shares { install, options } => test::budget::shares(install, &options)?,
        Command::Fuzz { install, packages } => fuzz::run(&Workspace::find()?, install, &packages)?,
        Command::Bench { install, arguments } => bench::run(install, arguments)?,
        Command::BenchEtcd { install, arguments } => bench_etcd::run(install, arguments)?,
        Command::Suites { install, arguments } => suites::run(install, arguments)?,
        Command::ReleaseCheck { arguments } => release_check::run(arguments)?,
        Command::Env { install } => test::print_environment(install)?,
        Command::Assets { install, refresh } => {
            let apt = Apt::new(install);
            apt.ensure(&tools::to_make_assets())?;
            let workspace = Workspace::find()?;
            let directory =
                assets::prepare(&mut Steps::new(), &workspace, &Cache::open()?, &apt, refresh)?;
            println!("{}", directory.display());
        }
        Command::Package { install, dev } => {
            package::build(install, dev)?.iter().for_each(|file| println!("{}", file.display()));
        }
        Command::Lab { install, dev, ceph } => lab::run(install, dev, ceph)?,
        Command::Images { install } => {
            let apt = Apt::new(install);
            apt.ensure(&tools::to_make_images())?;
            println!(
                "{}",
                images::prepare(&Cache::open()?, &apt, images::ImageSet::All)?.display()
            );
        }
    }
    Ok(())
}
