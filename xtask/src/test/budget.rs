//! `cargo xtask shares`: orders the shares for a change, and runs as many as fit in a time budget.
//!
//! Guarantees: at least one share runs. A share is left out only for lack of time.

use std::cmp::Reverse;

use anyhow::{Context, Result};

use super::parts::Work;
use super::runs::Tests;
use super::shares::{self, SHARES, Share};
use crate::arguments::{Length, ShareOptions, TestOptions};
use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::images::{self, ImageSet};
use crate::process::{capture, command};
use crate::release;
use crate::steps::{Steps, print_progress};

/// Minutes by which the only share of a run may exceed the budget.
const OVERRUN: f64 = 12.0;
/// Minutes to build all images, and to build the previous release.
const IMAGES: u32 = 6;
const RELEASE: u32 = 12;

#[derive(Clone, Copy)]
struct Candidate {
    number: usize,
    share: &'static Share,
    is_required: bool,
    /// The number of changed files that touch the share.
    files: usize,
}

pub fn shares(install: bool, options: &ShareOptions) -> Result<()> {
    let (workspace, cache) = (Workspace::find()?, Cache::open()?);
    let changed = options.since.as_ref().map(|it| changed_files(&workspace, it)).transpose()?;
    let mut waiting =
        ordered(&changed.unwrap_or_default(), shares::of_head(&workspace).unwrap_or(1));
    println!("SHARE           MINUTES  CHANGED FILES");
    for Candidate { number, share, is_required, files } in &waiting {
        let mark = if *is_required { " (required)" } else { "" };
        println!("{number:2} {:12} {:7}  {files}{mark}", share.name, minutes(share, &cache));
    }
    if !options.run {
        return Ok(());
    }
    let budget = options.minutes.map_or(f64::INFINITY, f64::from);
    let (templates, mut steps) = (super::templates()?, Steps::new());
    let (mut estimated, mut outcome) = (0.0, Ok(()));
    let cost = |share: &Share| minutes(share, &cache);
    while let Some(at) =
        next(&waiting, cost, budget, steps.elapsed().as_secs_f64() / 60.0, estimated)
    {
        let Candidate { number, share, .. } = waiting.remove(at);
        estimated += cost(share);
        let options = TestOptions { length: Length::Share(number), ..TestOptions::default() };
        let advice = format!("`cargo xtask test --share {number}` repeats it");
        let run = || super::all(&mut Steps::new(), install, &options, templates.path());
        outcome = outcome.and(steps.step(&format!("share {number}, {}", share.name), &advice, run));
    }
    eprintln!("\n{}", steps.table());
    print_progress(&format!("{} of {} shares ran", SHARES.len() - waiting.len(), SHARES.len()));
    for Candidate { number, share, files, .. } in waiting {
        print_progress(&format!(
            "no time for share {number}, {} ({files} changed files)",
            share.name
        ));
    }
    outcome
}

/// Includes uncommitted and deleted files, but no documentation.
fn changed_files(workspace: &Workspace, since: &str) -> Result<Vec<String>> {
    let git =
        |arguments: &[&str]| capture(command("git").args(arguments).current_dir(&workspace.root));
    let names =
        git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", since, "--"])
            .with_context(|| format!("cannot list the changes since `{since}`"))?
            + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    Ok(names
        .split_terminator('\0')
        .filter(|name| !name.ends_with(".md"))
        .map(str::to_owned)
        .collect())
}

/// Required shares come first, and then the most touched. The others follow from the shortest to
/// the longest, after the share `drawn`, so that long shares get their turn.
fn ordered(changed: &[String], drawn: usize) -> Vec<Candidate> {
    let candidate = |(number, share): (usize, &'static Share)| {
        let has = |words: &str, path: &str| words.split_whitespace().any(|it| path.contains(it));
        let modules = entries(share).filter_map(|entry| Some(entry.split_once("::")?.0));
        let tests: String = modules
            .filter(|it| !it.contains(' '))
            .map(|it| format!("tests/tests/{it}.rs tests/tests/{it}/ "))
            .collect();
        let words = [share.covers, share.required_by, &tests].join(" ");
        let is_required = changed.iter().any(|path| has(share.required_by, path));
        Candidate {
            number,
            share,
            is_required,
            files: changed.iter().filter(|path| has(&words, path)).count(),
        }
    };
    let mut all: Vec<_> = (1..).zip(&SHARES).map(candidate).collect();
    all.sort_by_key(|it| {
        (!it.is_required, Reverse(it.files), it.number != drawn, it.share.minutes)
    });
    all
}

fn entries(share: &Share) -> impl Iterator<Item = &'static str> {
    share
        .parts
        .iter()
        .flat_map(
            |part| if let Work::Tests(Tests::Listed(entries)) = part.work { entries } else { &[] },
        )
        .copied()
}

/// Estimates the duration of a share on a slow machine, with the fixtures that it must first build.
fn minutes(share: &Share, cache: &Cache) -> f64 {
    let mut minutes = share.minutes;
    if share.parts.iter().any(|part| part.work.images() == Some(ImageSet::All))
        && !images::is_cached(cache, ImageSet::All)
    {
        minutes += IMAGES;
    }
    if entries(share).any(|entry| release::TEST.contains(entry)) && !release::is_cached(cache) {
        minutes += RELEASE;
    }
    minutes.into()
}

/// Returns the position of the share to run next. The earlier shares were `estimated` and have
/// `spent` these minutes, which gives the speed of the machine.
fn next(
    waiting: &[Candidate],
    cost: impl Fn(&Share) -> f64,
    budget: f64,
    spent: f64,
    estimated: f64,
) -> Option<usize> {
    let first_within =
        |limit| waiting.iter().position(|it| it.is_required || cost(it.share) <= limit);
    if estimated > 0.0 {
        // One short share says little about the speed.
        let speed = (estimated + 5.0) / (spent + 5.0);
        return first_within((budget - spent) * speed);
    }
    let shortest = waiting.iter().map(|it| cost(it.share)).fold(f64::INFINITY, f64::min);
    first_within(if shortest <= budget { budget } else { shortest.max(budget + OVERRUN) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shares that run, and their minutes, on a machine of this relative speed.
    fn plan(changed: &str, drawn: usize, budget: f64, speed: f64) -> (Vec<&'static str>, f64) {
        let changed: Vec<_> = changed.split_whitespace().map(str::to_owned).collect();
        let (mut waiting, mut names, mut total) = (ordered(&changed, drawn), Vec::new(), 0.0);
        while let Some(at) = next(&waiting, |it| it.minutes.into(), budget, total / speed, total) {
            let share = waiting.remove(at).share;
            total += f64::from(share.minutes);
            names.push(share.name);
        }
        (names, total / speed)
    }

    #[test]
    fn touched_shares_run_first_and_others_fill_the_budget() {
        let changed = "tests/tests/databases.rs model/src/service.rs model/src/secret.rs";
        let [slow, fast] = [1.0, 2.0].map(|speed| plan(changed, 3, 40.0, speed));
        for (names, minutes) in [&slow, &fast] {
            assert_eq!(names[..2], ["services", "storage"]);
            assert!((30.0..=40.0).contains(minutes), "{names:?}: {minutes}");
        }
        assert!(fast.0.len() > slow.0.len());
    }

    #[test]
    fn dependency_or_packaging_change_selects_the_package_share_in_any_budget() {
        for file in
            ["Cargo.lock", "node/Cargo.toml", "console/package-lock.json", "cli/debian/control"]
        {
            let changed = format!("model/src/service.rs model/src/secret.rs {file}");
            assert_eq!(plan(&changed, 1, -20.0, 1.0).0, ["package"]);
        }
    }

    #[test]
    fn each_share_gets_a_turn_and_one_runs_without_time() {
        for (drawn, share) in (1..).zip(&SHARES) {
            assert_eq!(plan("", drawn, 30.0, 1.0).0[0], share.name);
            for budget in [0.0, -30.0] {
                let (names, minutes) = plan("", drawn, budget, 1.0);
                assert!(names.len() == 1 && minutes <= OVERRUN, "{names:?}");
            }
        }
    }
}
