"""Benchmarks berth against Docker Engine, Nomad, HAProxy and plain QEMU, and prints Markdown tables.

Everything runs in temporary network namespaces without a route to the outside. It needs root.
"""
import argparse
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import ceiling
import commands
import endpoints
import pages
from backups import backups
from fleet import fleet, placement, restart, risks
from gateway import gateway
from harness import Figures, Setup, daemon, medians, run
from migration import migration
from mounts import mounts
from pages import Blocks, exact, lines, table, text
from services import services
from vip import vip
from workload import REPLICAS_PER_HOST_MAX, Workload


def docker(setup: Setup) -> Blocks:
    def compare() -> Figures:
        with endpoints.cell(setup, "busybox", "--hosts=4"):
            times = {("berth", name): ms for name, ms in commands.measure(setup, endpoints.CELL).items()}
        with endpoints.engine(setup, "busybox") as engine:
            return times | {("engine", name): ms for name, ms in commands.measure(setup, engine).items()}

    figures = medians(setup, compare)
    ours, theirs = ({name: ms for (it, name), ms in figures.items() if it == system} for system in ("berth", "engine"))
    rows = ((name, ms, theirs[name], ms / theirs[name]) for name, ms in ours.items())
    headlines = {"`docker run --rm busybox true`": "`run --rm busybox true`",
                 f"{commands.BURST} of those at once": f"{commands.BURST} concurrent `run --rm`"}
    return {"docker": table(["Command", "berth ms", "Docker Engine ms", "Ratio"], rows),
            "headline-docker": lines(*([title, f"{text(ours[name])} ms", f"Docker Engine: {text(theirs[name])} ms"]
                                       for title, name in headlines.items()))}


def network(setup: Setup) -> Blocks:
    figures = medians(setup, lambda: {("ceiling", "tcp"): ceiling.tcp(setup)})
    with (daemon(setup.work / "qperf.log", "nsenter", "--net=/run/netns/outside", "qperf"),
          endpoints.engine(setup, "qperf") as engine):
        for driver, peer in ("kernel", [f"--engine={engine}", f"--engine-at={endpoints.ENGINE}"]), ("switch", []):
            with endpoints.cell(setup, "qperf", "--hosts=2", f"--network-driver={driver}"):
                options = [f"--pair={driver}=h1,h2", f"--outside={endpoints.OUTSIDE}", f"--seconds={setup.seconds}"]
                figures |= medians(setup, partial(setup.bench, "network", "--networks=1", *options, *peer))
    names = ["tcp_mib_per_second", "udp_mib_per_second", "tcp_latency_us", "udp_latency_us"]
    drivers = {"kernel": "`kernel`", "switch": "`switch`", "engine": "Docker Engine"}
    paths = {"same-host": "one host", "bridge": "one host", "two-hosts": "two hosts, encrypted",
             "outside": "outbound", "published": "published port"}
    rows: list[list[str | float]] = [["Plain QEMU", "one host", figures["ceiling", "tcp"], "", "", ""]]
    rows += [[drivers[driver], paths[path], *(figures[f"{driver}-{path}", name] for name in names)]
             for driver in drivers for path in paths if (f"{driver}-{path}", names[0]) in figures]
    compared = "kernel-same-host", "kernel-two-hosts", "engine-bridge"
    same, two, peer_tcp = (text(figures[case, names[0]]) for case in compared)
    return {"network": table(["Driver", "Path", "TCP MiB/s", "UDP MiB/s", "TCP latency µs", "UDP latency µs"], rows),
            "headline-network": lines(["TCP between containers, on one host and encrypted between two",
                                       f"{same} and {two} MiB/s", f"Docker Engine on one host: {peer_tcp} MiB/s"])}


def storage(setup: Setup) -> Blocks:
    names = ["read_mib_per_second", "write_mib_per_second", "random_read_iops", "random_write_iops", "synced_write_iops"]

    def measure() -> Figures:
        read, write, *_ = ceiling.disk(setup, ceiling.FASTEST)
        return {("ceiling", names[0]): read, ("ceiling", names[1]): write} | setup.bench(
            "storage", "--engine", engine, "--volumes=1", "--seconds", setup.seconds, "--directory", setup.work)

    with endpoints.cell(setup, "fio", "--hosts=1"), endpoints.engine(setup, "fio") as engine:
        figures = medians(setup, measure)
    cases = {"host": "Host", "ceiling": "Plain QEMU", "volume": "berth, volume", "own-disk": "berth, delta disk, cached",
             "shared-volume": "berth, shared volume",
             "engine-volume": "Docker Engine, volume", "engine-overlay": "Docker Engine, overlay"}
    columns = ["Target", "Read MiB/s", "Write MiB/s", "Random reads/s", "Random writes/s", "Synced writes/s"]
    return {"storage": table(columns, ([title, *(figures.get((case, name), "") for name in names)]
                                       for case, title in cases.items()))}


def disks(setup: Setup) -> Blocks:
    columns = ["Read MiB/s", "Write MiB/s", "Random reads/s", "Random writes/s"]
    figures = medians(setup, lambda: {(title, column): value for title, options in ceiling.DISK_OPTIONS.items()
                                      for column, value in zip(columns, ceiling.disk(setup, options), strict=True)})
    return {"disks": table(["Options of plain QEMU", *columns],
                           ([title, *(figures[title, column] for column in columns)] for title in ceiling.DISK_OPTIONS))}


def decisions(setup: Setup) -> Blocks:
    names = ["cpu_us_per_decision", "decide_us", "apply_us", "sync_us", "bytes_per_vm"]
    sizes = {hosts: medians(setup, partial(setup.bench, "plan", "--only=churn", "--hosts", hosts))
             for hosts in (100, 1000, 10_000, 100_000)}
    rows: list[list[str | float]] = [
        [exact(hosts), *(it["churn", name] for name in names), it["churn", names[0]] / sizes[1000]["churn", names[0]]]
        for hosts, it in sizes.items()]
    columns = ["Hosts", "CPU µs per decision", "Decide", "Apply", "Sync", "Bytes per VM", "CPU ratio"]
    return {"decisions": table(columns, rows)}


def packing(setup: Setup) -> Blocks:
    """Runs once, because the results are deterministic."""
    sources = [(path.name.split(".")[0], "azure", [f"--trace=azure:{path}", "--first=50000"]) for path in setup.traces]
    rows: list[list[str | float]] = []
    for name, case, options in sources or [("synthetic", "made-up", ["--first=10000"])]:
        for host in "64,256", "40,112", "80,160":
            figures = setup.bench("pack", "--host", host, *options)
            bound = figures[case, "lower_bound"]
            over = [figures[case, figure] / bound - 1 for figure in ("best_fit", "hosts_used", "hosts_after_moves")]
            plans = [(f"budget-{percent}%", "budget_moves") for percent in (1, 2, 5)] + [(case, "moves")]
            saved = [f"{exact(figures[plan, 'hosts_saved'])} / {exact(figures[plan, moves])}" for plan, moves in plans]
            rows.append([name, host, exact(bound), *(f"{text(share * 100)} %" for share in over), *saved])
    return {"packing": table(["Trace", "vCPUs, GiB", "Bound", "Best fit", "Online", "After moves",
                              "Hosts saved / moves: 1 %", "2 %", "5 %", "10 %"], rows)}


# The parts of a whole run, and the blocks of docs/performance.md that each fills.
TABLES = {docker: ["docker"], network: ["network"], vip: ["vip"], gateway: ["gateway", "connections"],
          migration: ["migration", "failover"], storage: ["storage"], mounts: ["mounts"], backups: ["backups"],
          placement: ["placement", "questions"], fleet: ["fleet"], services: ["services"], restart: ["restart"],
          risks: ["risks"], packing: ["packing"]}
DOCUMENTED = {part.__name__: part for part in TABLES}
PARTS = DOCUMENTED | {part.__name__: part for part in (disks, decisions)}
PEERS = {"Docker Engine": ("dockerd", "--version"), "Nomad": ("nomad", "--version"), "HAProxy": ("haproxy", "-v"),
         "QEMU": ("qemu-system-x86_64", "--version")}
# Git pathspecs of the files that may differ from the measured commit. They affect neither the binary nor the method.
UNMEASURED = "*.md", "tests/releases/checks.json", "tests/releases/bench"


def machine() -> str:
    model = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[0]
    return f"{os.cpu_count()} cores of {model}, guests under {ceiling.ACCELERATOR.upper()}"


def build_kind() -> str:
    return "incremental release" if os.environ.get("CARGO_PROFILE_RELEASE_INCREMENTAL") == "true" else "release"


def git_on_sources(*arguments: str) -> str:
    return run("git", "-C", pages.ROOT, *arguments, "--", *(f":!{it}" for it in UNMEASURED))


def describe(berth: Path, is_given: bool, rounds: int, seconds: int) -> str:
    """Returns the commit, the machine and the versions of the peers."""
    is_clone = (pages.ROOT / ".git").exists()
    commit = run("git", "-C", pages.ROOT, "rev-parse", "--short=8", "HEAD").strip() if is_clone else "unknown"
    origin = f"Binary {berth}" if is_given else f"Commit {commit}, {build_kind()} build"
    versions = [name + " " + re.findall(r"\d+\.\d+\.\d+", run(program, flag))[0]
                for name, (program, flag) in ({"berth": (str(berth), "--version")} | PEERS).items() if shutil.which(program)]
    return (f"{origin}, {'one round' if rounds == 1 else f'median of {rounds} rounds'}. {machine()}.\n"
            f"{', '.join(versions)}. Each qperf, wrk and fio test ran for {seconds} s.\n")


def digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def identify_code(options: argparse.Namespace) -> list[str]:
    """Identifies the measured code for `--resume`. It prefers the sources, because builds differ between machines."""
    if options.berth or not (pages.ROOT / ".git").exists() or git_on_sources("status", "--porcelain"):
        return [digest(it) for it in (options.inputs[0], *sorted(Path(__file__).parent.glob("*.py")))]
    return [git_on_sources("ls-files", "--stage"), run("rustc", "--version"), build_kind()]


def measure_part(name: str, options: argparse.Namespace, code: list[str], binary_digest: str) -> Blocks:
    """Runs a part, and stores its result for `--resume`."""
    berth, assets, images, busybox = options.inputs
    traces = options.trace if name == "packing" else []
    settings = options.seconds, options.rounds, traces, Workload(options.hosts, options.replicas)
    key = hashlib.sha256(repr((code, machine(), settings)).encode())
    stored = (options.results or berth.parent / "bench") / f"{name}-{key.hexdigest()[:16]}.json"
    if not (options.resume and stored.exists()):
        stored.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=options.directory.resolve()) as work:
            result = PARTS[name](Setup(berth, assets, images, busybox, Path(work), *settings))
        if digest(berth) != binary_digest:
            raise RuntimeError(f"{berth} changed during the run")
        stored.write_text(json.dumps(result))
    blocks: Blocks = json.loads(stored.read_text())
    return blocks


def write_errors(options: argparse.Namespace) -> list[str]:
    """Returns the reasons why `--write` could not publish this run."""
    errors = pages.marker_errors(name for names in TABLES.values() for name in names)
    if options.parts:
        errors.append("--write needs the results of one whole run; name no part")
    if options.berth:
        errors.append("--write names the measured commit, so it needs its own build; leave out --berth")
    if not options.trace:
        errors.append("--write publishes the packing of the Azure traces; pass --trace for each")
    if changes := git_on_sources("status", "--porcelain"):
        errors.append(f"--write names the measured commit; commit these changes first:\n{changes.rstrip()}")
    # xtask provides the peers only after it has validated the arguments.
    if options.inputs:
        errors += [f"--write needs {name}, but {program} is not on the PATH"
                   for name, (program, _) in PEERS.items() if not shutil.which(program)]
    return errors


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all but the last two")
    parser.add_argument("--write", action="store_true", help="put the results into the README and docs/performance.md")
    parser.add_argument("--resume", action="store_true",
                        help="keep the results of parts that finished with the same code, CPU model and settings")
    parser.add_argument("--results", type=Path, metavar="DIR",
                        help="where finished parts are stored; default: the folder bench beside the binary")
    parser.add_argument("--berth", type=Path, metavar="FILE", help="measure this binary instead of a new release build")
    parser.add_argument("--seconds", type=int, default=3, help="duration of each qperf, wrk and fio test; default 3")
    parser.add_argument("--rounds", type=int, default=3, help="measurements to take the median of; default 3")
    parser.add_argument("--hosts", type=int, default=1000, help="simulated hosts of the part services; default 1000")
    parser.add_argument("--replicas", type=int, default=10_000, help="replicas of the part services; default 10000")
    parser.add_argument("--trace", type=Path, action="append", default=[], help="Azure trace to pack; repeatable")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to measure; default /var/tmp")
    parser.add_argument("--inputs", type=Path, nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {min(unknown)}; choose from {', '.join(PARTS)}")
    if min(options.seconds, options.rounds) < 1:
        parser.error("--seconds and --rounds must be at least 1")
    if options.hosts < 10 or not 1 <= options.replicas <= REPLICAS_PER_HOST_MAX * options.hosts:
        parser.error(f"--hosts must be at least 10, and --replicas between 1 and {REPLICAS_PER_HOST_MAX} for each host")
    if missing := [path for path in (*options.trace, options.directory, options.berth) if path and not path.exists()]:
        parser.error(f"{missing[0]} does not exist")
    if options.write and (errors := write_errors(options)):
        parser.error("\n".join(errors))
    if not options.inputs:
        # xtask first runs this script without --inputs, to validate the arguments before it builds anything.
        print("parts:", *(options.parts or DOCUMENTED))
        if options.berth:
            print("berth:", options.berth.resolve())
        return
    for name in [name for name in os.environ if name.startswith(("DOCKER_", "BERTH_"))]:
        del os.environ[name]
    os.environ.update(DOCKER_HOST=endpoints.CELL, BERTH_API=endpoints.API, BERTH_ACCELERATOR=ceiling.ACCELERATOR)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    endpoints.create_lan()
    blocks = {"run": describe(options.inputs[0], bool(options.berth), options.rounds, options.seconds)}
    print(blocks["run"], flush=True)
    code, binary_digest = identify_code(options), digest(options.inputs[0])
    for name in options.parts or DOCUMENTED:
        result = measure_part(name, options, code, binary_digest)
        tables = (it for block, it in result.items() if not block.startswith("headline"))
        print(f"## {name}\n", *tables, sep="\n", flush=True)
        blocks |= result
    if options.write:
        pages.write(blocks)


if __name__ == "__main__":
    try:
        main()
    except (RuntimeError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
