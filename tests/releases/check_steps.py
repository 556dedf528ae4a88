"""The checks of a release. Each runs commands, and returns a summary of their output."""
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WITH_CELL = ROOT / "tests/releases/with-cell.sh"
# The finished parts of an interrupted benchmark run.
BENCH_PARTS = ROOT / "tests/releases/bench"
SEEDS, SEED_BATCHES = 10_000, 5
SUITES = {"docker-py": "docker-py 7.0.0", "bollard": "bollard 0.19", "podman": "Podman's apiv2, from Debian 12",
          "commands": "berth's own `commands.txt`", "clients": "docker CLI 29, Compose 5.5, buildx",
          "ansible": "Ansible 12.3", "testcontainers": "Testcontainers for Python 4.15"}

Counts = dict[str, int]


@dataclass
class Context:
    xtask: Path
    cache: Path
    target: Path
    data: Path
    first_seed: int


@dataclass
class Step:
    name: str
    # The row of the published table. The counts of steps with the same row are added up.
    row: str
    run: Callable[[Context], Counts]


def run(*command: str | Path, **variables: str) -> str:
    """Runs a command, and returns all its output after showing it."""
    lines = []
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True, errors="replace") as process:
        for line in process.stdout or []:
            print(line, end="", file=sys.stderr)
            lines.append(line)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return "".join(lines)


def total(pattern: str, output: str) -> int:
    """Adds up the numbers that the pattern finds. A check that has counted nothing has failed."""
    if count := sum(map(int, re.findall(pattern, output, re.MULTILINE))):
        return count
    raise RuntimeError(f"no count in the output matches {pattern}")


def xtask(arguments: str, context: Context) -> Counts:
    run(context.xtask, *arguments.split())
    return {}


def tests(arguments: str, context: Context) -> Counts:
    output = run(context.xtask, "test", *arguments.split(), NO_COLOR="1", CARGO_TERM_COLOR="never")
    # The package's share is one script. Otherwise nextest and Playwright count.
    is_counted = " passed (" in output or " run: " in output
    return {"test runs": total(r"(?:tests? run:|^ ) (\d+) passed", output) if is_counted else 1}


def seeds(batch: int, context: Context) -> Counts:
    count = SEEDS // SEED_BATCHES
    output = run("cargo", "run", "--release", "--package=berth-simulate", "--example=seeds", "--",
                 str(context.first_seed + batch * count), str(count))
    return {"seeds": total(r"^(\d+) seeds,", output)}


def fixtures(context: Context) -> dict[str, str]:
    exports = re.findall(r"^export (.*)", run(context.xtask, "env"), re.MULTILINE)
    return dict(shlex.split(it)[0].split("=", 1) for it in exports)


def suite(name: str, context: Context) -> Counts:
    variables = fixtures(context)
    run(context.xtask, "suites", "--fetch", name)
    output = run(WITH_CELL, variables["BERTH_BIN"], context.xtask, "suites", name, BERTH_ASSETS=variables["BERTH_ASSETS"])
    if "Continuing without it" in output:
        raise RuntimeError("the suite ran without its registry")
    return Counter(line.split("\t")[2] for line in (context.cache / "suites/results.tsv").read_text().splitlines())


def data_sets(context: Context) -> Counts:
    run(context.xtask, "suites", "--data", context.data)
    return {}


def cargo_install(context: Context) -> Counts:
    """Installs berth from the last commit, and runs a container on the assets that this binary prepares."""
    variables = fixtures(context)
    commit = run("git", "rev-parse", "HEAD").strip()
    with tempfile.TemporaryDirectory(dir=context.target) as prefix:
        run("cargo", "install", "--locked", "--git", ROOT.as_uri(), "--rev", commit, "--root", prefix,
            "--target-dir", context.target, "berth", "berth-cli")
        run(f"{prefix}/bin/berthctl", "--version")
        assets = subprocess.check_output([f"{prefix}/bin/berth", "assets", "--root", prefix], text=True).strip()
        script = 'docker load -i "$0/busybox.tar" && docker run --rm --pull=never busybox uname -r'
        run(WITH_CELL, f"{prefix}/bin/berth", "sh", "-c", script, variables["BERTH_IMAGES"],
            BERTH_ASSETS=assets, PATH=variables.get("PATH", os.environ["PATH"]))
    return {}


def benchmarks(context: Context) -> Counts:
    traces = [f"--trace={it}" for it in sorted(context.data.glob("traces/azure-*.csv.gz"))]
    run(context.xtask, "bench", "--write", "--resume", "--results", BENCH_PARTS, *traces)
    shutil.rmtree(BENCH_PARTS)
    return {}


def steps(shares: int) -> list[Step]:
    """Returns all checks. The likeliest failures come first."""
    full = "`cargo xtask test --full`, with the rolling upgrade"
    simulations = "The simulations of the scheduler group, outages and the feature mix"
    return [
        Step("lint", "`cargo xtask lint`, with the dashboards' schema", partial(xtask, "lint")),
        *(Step(f"seeds-{batch + 1}", simulations, partial(seeds, batch)) for batch in range(SEED_BATCHES)),
        Step("test", full, partial(tests, "")),
        *(Step(f"share-{number}", full, partial(tests, f"--share {number}")) for number in range(1, shares + 1)),
        *(Step(f"suite-{name}", row, partial(suite, name)) for name, row in SUITES.items()),
        Step("openapi", "Generated clients for Python and TypeScript", partial(xtask, "suites openapi")),
        Step("data", "External data sets", data_sets),
        Step("lab", "The release package on the lab host, with NFS", partial(xtask, "lab")),
        Step("lab-ceph", "The same with CephFS", partial(xtask, "lab --ceph")),
        Step("bench", "[Benchmarks](performance.md)", benchmarks),
        Step("install", "`cargo install --git`, and a container", cargo_install),
    ]
