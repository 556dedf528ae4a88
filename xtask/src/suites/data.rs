//! `cargo xtask suites --data DIR`: runs the external data sets of `tests/suites/README.md`.
//!
//! Missing files are reported before anything is built. Every set runs even if an earlier set
//! fails, and prints one line on standard output. The command downloads nothing and needs no
//! endpoint.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::cargo::{Profile, Workspace};
use crate::process::{command, succeed};
use crate::steps::{Steps, print_progress};

pub const OPTION: &str = "--data";

const API_DOCUMENT: &str = "docker-api-v1.50.yaml";
const SCENARIOS: &str = "scenarios/ha.json";
/// Maximum number of HA scenarios that may be skipped as not applicable. One scenario locks a
/// guest's settings, which berth cannot do.
const NOT_APPLICABLE_MAX: usize = 1;

const CHURN: &str = "plan --only churn --hosts 1000 --vms 10000";
const PACK: &str = "pack --first 50000 --host 40,112";
const REPLAY: &str = "plan --only replay --host 40,112";
const HUAWEI_HOSTS: &str = "traces/huawei-hosts.csv";
const HUAWEI_RACKS: &str = "traces/huawei-racks.csv.gz";

const TRACES: [Trace; 6] = [
    Trace::new("azure", &["traces/azure-vms.csv.gz"], &[CHURN, PACK, REPLAY]),
    Trace::new("azure", &["traces/azure-hard-1.csv.gz"], &[PACK]),
    Trace::new("azure", &["traces/azure-hard-2.csv.gz"], &[PACK]),
    Trace::new(
        "huawei",
        &[HUAWEI_HOSTS, HUAWEI_RACKS, "traces/huawei-requests-1.csv"],
        &[CHURN, "rules"],
    ),
    Trace::new("huawei", &[HUAWEI_HOSTS, HUAWEI_RACKS, "traces/huawei-requests-2.csv"], &["rules"]),
    Trace {
        optional: true,
        ..Trace::new(
            "alibaba",
            &["traces/openb_node_list_all_node.csv", "traces/openb_pod_list_default.csv"],
            &[CHURN],
        )
    },
];

struct Trace {
    kind: &'static str,
    /// The trace files, in the order that `--trace` expects. The data set is reported under the
    /// last file's name.
    files: &'static [&'static str],
    /// The arguments of each `berth bench` run.
    benches: &'static [&'static str],
    /// If true, the data set is skipped when none of its files exists.
    optional: bool,
}

pub fn run(arguments: &[OsString]) -> Result<()> {
    let directory = directory(arguments)?;
    let workspace = Workspace::find()?;
    let berth = Steps::new().step("build", "the compiler's messages are above", || {
        workspace.build_berth(Profile::Dev)
    })?;
    let mut failed = Vec::new();
    let mut report = |name: &'static str, outcome: Result<String>| match outcome {
        Ok(summary) => println!("{name}: {summary}"),
        Err(error) => {
            println!("{name}: FAILED: {error:#}");
            failed.push(name);
        }
    };
    // Run berth in the data directory with relative paths, because `--trace` takes a
    // comma-separated list and the directory's name may contain a comma.
    let berth = |arguments: &str| {
        print_progress(&format!("berth {arguments}"));
        let mut berth = command(&berth);
        berth.args(arguments.split(' ')).arg("--json").current_dir(&directory);
        json_lines(&mut berth)
    };
    let scenarios = berth(&format!("simulate ha --scenarios {SCENARIOS}"));
    report(SCENARIOS, scenarios.and_then(|reports| judge_scenarios(&reports)));
    for trace in &TRACES {
        let name = trace.files[trace.files.len() - 1];
        if trace.is_skipped(&directory) {
            report(name, Ok("skipped, this optional set is absent".to_owned()));
        } else {
            report(name, trace.run(berth));
        }
    }
    let checked = workspace
        .build_example("check_api_document")
        .and_then(|check| succeed(command(check).arg(directory.join(API_DOCUMENT))));
    report(API_DOCUMENT, checked.map(|()| "pass".to_owned()));
    ensure!(failed.is_empty(), "these data sets failed: {}", failed.join(", "));
    Ok(())
}

impl Trace {
    const fn new(
        kind: &'static str,
        files: &'static [&'static str],
        benches: &'static [&'static str],
    ) -> Trace {
        Trace { kind, files, benches, optional: false }
    }

    fn is_skipped(&self, directory: &Path) -> bool {
        self.optional && !self.files.iter().any(|file| directory.join(file).exists())
    }

    fn run(&self, berth: impl Fn(&str) -> Result<Vec<Value>>) -> Result<String> {
        let mut checks = 0;
        for bench in self.benches {
            let lines =
                berth(&format!("bench {bench} --trace {}:{}", self.kind, self.files.join(",")))?;
            let passed = lines.iter().filter(|line| line["ok"] == true).count();
            ensure!(passed > 0, "`berth bench {bench}` checked nothing");
            checks += passed;
        }
        Ok(format!("{checks} checks pass"))
    }
}

/// Returns the absolute path of the data directory, after checking that it has all required files.
fn directory(arguments: &[OsString]) -> Result<PathBuf> {
    let directory = match arguments {
        [option, directory] if option == OPTION => Path::new(directory),
        _ => bail!("usage: cargo xtask suites {OPTION} DIR; it takes no other arguments"),
    };
    let traces = TRACES.iter().filter(|trace| !trace.is_skipped(directory));
    let mut missing = vec![API_DOCUMENT, SCENARIOS];
    missing.extend(traces.flat_map(|trace| trace.files));
    missing.retain(|file| !directory.join(file).is_file());
    missing.sort_unstable();
    missing.dedup();
    ensure!(
        missing.is_empty(),
        "{} {} {}; tests/suites/README.md says where to get them",
        directory.display(),
        if directory.is_dir() { "lacks" } else { "is not a directory; expected one with" },
        missing.join(", ")
    );
    std::path::absolute(directory).context("cannot find the current directory")
}

/// Runs berth and parses its JSON lines. Prints any failed checks and scenarios, and returns an
/// error if berth fails.
fn json_lines(berth: &mut Command) -> Result<Vec<Value>> {
    let output = berth.output().context("cannot run berth")?;
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let lines: Vec<Value> =
        lines.collect::<Result<_, _>>().context("berth printed invalid JSON")?;
    for line in lines.iter().filter(|line| line["ok"] == false || line["verdict"] == "fail") {
        eprintln!("{line}");
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let errors = errors.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(output.status.success(), "berth exited with {}: {errors}", output.status);
    Ok(lines)
}

/// Checks that enough scenarios passed, because `berth simulate ha` succeeds even if no scenario is
/// applicable.
fn judge_scenarios(reports: &[Value]) -> Result<String> {
    let passed = reports.iter().filter(|report| report["verdict"] == "pass").count();
    let others = reports.len() - passed;
    let summary = format!("{passed} scenarios pass, {others} not applicable");
    ensure!(
        passed > 0 && others <= NOT_APPLICABLE_MAX,
        "{summary}; expected all but {NOT_APPLICABLE_MAX} to pass"
    );
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(path: &Path) -> Result<PathBuf, String> {
        directory(&[OPTION.into(), path.into()]).map_err(|error| error.to_string())
    }

    #[test]
    fn missing_files_are_listed_and_incomplete_optional_data_set_is_rejected() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        let error = check(&root.join("absent")).unwrap_err();
        assert!(error.contains("is not a directory") && error.contains(SCENARIOS), "{error}");
        let create = |file: &str| {
            std::fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            std::fs::write(root.join(file), "").unwrap();
        };
        let required = TRACES.iter().filter(|trace| !trace.optional);
        required.flat_map(|trace| trace.files).for_each(|file| create(file));
        create(SCENARIOS);
        assert!(check(root).unwrap_err().contains(" lacks docker-api-v1.50.yaml; "));
        create(API_DOCUMENT);
        assert_eq!(check(root).unwrap(), root);
        create("traces/openb_node_list_all_node.csv");
        assert!(check(root).unwrap_err().contains(" lacks traces/openb_pod_list_default.csv; "));
    }

    #[test]
    fn arguments_other_than_data_directory_print_usage() {
        for line in ["--data", "--data a b", "podman --data a", "--data=a"] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert!(directory(&arguments).unwrap_err().to_string().starts_with("usage"), "{line}");
        }
    }

    #[test]
    fn data_set_fails_if_benchmark_fails_or_reports_no_checks() {
        let shell = |script: &str| json_lines(command("sh").args(["-c", script]));
        let passing = TRACES[0].run(|_| shell(r#"echo '{"value":1}'; echo '{"ok":true}'"#));
        assert_eq!(passing.unwrap(), "3 checks pass");
        let failing = TRACES[0].run(|_| shell(r#"echo '{"ok":true}'; echo broken >&2; exit 1"#));
        assert!(failing.unwrap_err().to_string().ends_with("broken"));
        assert!(TRACES[0].run(|_| shell(r#"echo '{"value":1}'"#)).is_err());
    }

    #[test]
    fn at_most_one_ha_scenario_may_be_skipped_as_not_applicable() {
        let judge = |verdicts: &[&str]| {
            let reports: Vec<Value> = verdicts.iter().map(|one| json!({"verdict": one})).collect();
            judge_scenarios(&reports).is_ok()
        };
        assert!(judge(&["pass", "not-applicable"]));
        assert!(!judge(&["pass", "not-applicable", "not-applicable"]));
        assert!(!judge(&[]));
    }
}
