"""Runs every check of a release on one commit, and publishes the results in docs/compatibility.md.

It needs root, an idle machine and several hours. tests/releases/checks.json records each finished check, so the
next call continues, also on another machine. A change of any file but the documentation discards the results.
"""
import argparse
import fnmatch
import hashlib
import json
import random
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import TypedDict

from check_steps import BENCH_PARTS, ROOT, Context, Counts, Step, steps

RECORD, PAGE = ROOT / "tests/releases/checks.json", ROOT / "docs/compatibility.md"
BLOCK = re.compile(r"(<!-- checks -->\n).*?(<!-- end -->)", re.DOTALL)


class Record(TypedDict):
    commit: str
    sources: str
    first_seed: int
    # The counts of each finished check, or None if it has failed.
    results: dict[str, Counts | None]


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True)


def is_source(path: str) -> bool:
    return not path.endswith(".md") and ROOT / path != RECORD and not (ROOT / path).is_relative_to(BENCH_PARTS)


def sources() -> str:
    """Returns a digest of the committed sources. Fails if they have uncommitted changes."""
    changed = [line[3:] for line in git("status", "--porcelain", "--no-renames").splitlines()]
    if path := next(filter(is_source, changed), None):
        raise RuntimeError(f"the results name a commit, but {path} has changed; commit it first")
    files = [line for line in git("ls-tree", "-r", "HEAD").splitlines() if is_source(line.split("\t")[1])]
    return hashlib.sha256("\n".join(files).encode()).hexdigest()


def load(has_new_seeds: bool) -> Record:
    """Returns the results for the current sources. The seeds stay after a fix, so that the failed one runs again."""
    new = Record(commit=git("rev-parse", "--short=8", "HEAD").strip(), sources=sources(),
                 first_seed=random.randrange(10**9, 2 * 10**9), results={})
    if has_new_seeds or not RECORD.exists():
        return new
    old: Record = json.loads(RECORD.read_text())
    return old if old["sources"] == new["sources"] else {**new, "first_seed": old["first_seed"]}


def outcome(results: dict[str, Counts | None], names: list[str]) -> str:
    """Describes the checks of one row."""
    if failed := [name for name in names if results.get(name, {}) is None]:
        return f"**Failed:** {', '.join(failed)}"
    if missing := [name for name in names if name not in results]:
        return "Not run" if missing == names else f"Not run: {len(missing)} of {len(names)} parts"
    counts = sum((Counter(results[name]) for name in names), Counter[str]())
    listed = ", ".join(f"{count:,} {kind}" for kind, count in sorted(counts.items(), key=lambda it: it[0] != "passed"))
    return listed if "passed" in counts else f"Passed: {listed}" if listed else "Passed"


def publish(record: Record, checks: list[Step]) -> None:
    RECORD.write_text(json.dumps(record, indent=2) + "\n")
    rows = "".join(f"| {row} | {outcome(record['results'], [it.name for it in checks if it.row == row])} |\n"
                   for row in dict.fromkeys(it.row for it in checks))
    text = f"Commit {record['commit']}, with the seeds from {record['first_seed']}.\n\n| Check | Result |\n|---|---|\n{rows}"
    page, count = BLOCK.subn(lambda it: f"{it[1]}\n{text}\n{it[2]}", PAGE.read_text())
    if count != 1:
        raise RuntimeError(f"{PAGE} lacks `<!-- checks -->` or `<!-- end -->`")
    PAGE.write_text(page)


def main() -> int:
    parser = argparse.ArgumentParser(prog="cargo xtask release-check", description=__doc__)
    parser.add_argument("checks", nargs="*", metavar="CHECK", help="names or patterns, such as 'share-*'; default: all")
    parser.add_argument("--data", type=Path, metavar="DIR", help="the external data sets of tests/suites/README.md")
    parser.add_argument("--minutes", type=int, help="start no further check after this time")
    parser.add_argument("--list", action="store_true", help="print each check and its result")
    parser.add_argument("--new-seeds", action="store_true", help="start over with other seeds, for a new release")
    parser.add_argument("--inputs", nargs=4, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    xtask, cache, target, shares = options.inputs
    checks, record, started = steps(int(shares)), load(options.new_seeds), time.monotonic()
    results = record["results"]
    if unknown := [it for it in options.checks if not fnmatch.filter([check.name for check in checks], it)]:
        parser.error(f"no check matches {unknown[0]}; --list names them")
    selected = [it for it in checks if any(fnmatch.fnmatch(it.name, pattern) for pattern in options.checks or ["*"])]
    pending = [it for it in selected if results.get(it.name) is None and not options.list]
    if {"data", "bench"} & {it.name for it in pending} and not (options.data and options.data.is_dir()):
        parser.error("the checks data and bench need --data with a directory")
    context = Context(Path(xtask), Path(cache), Path(target), (options.data or ROOT).resolve(), record["first_seed"])
    for check in pending:
        if options.minutes is not None and time.monotonic() - started >= 60 * options.minutes:
            break
        print(f"== check {check.name}", file=sys.stderr, flush=True)
        try:
            result = check.run(context)
        except (RuntimeError, OSError, subprocess.SubprocessError) as error:
            print(f"== check {check.name} failed: {error}", file=sys.stderr, flush=True)
            result = None
        if sources() != record["sources"]:
            raise RuntimeError(f"the sources changed during the check {check.name}")
        results[check.name] = result
        publish(record, checks)
    for check in checks:
        print(f"{check.name:22}{outcome(results, [check.name]).replace('**', '')}")
    return int(not options.list and any(results.get(it.name) is None for it in selected))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except RuntimeError as failure:
        sys.exit(f"error: {failure}")
