"""Benchmarks berth against Docker Engine, Nomad and plain QEMU, and prints Markdown tables.

Everything runs in temporary network namespaces without a route to the outside. It needs root.
"""
import argparse
import os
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
from fleet import fleet, placement
from harness import Figures, Setup, daemon, medians, run, table
from migration import migration


def docker(setup: Setup) -> None:
    with endpoints.cell(setup, "busybox", "--hosts=4"):
        ours = commands.measure(setup, endpoints.CELL)
    with endpoints.engine(setup, "busybox") as engine:
        theirs = commands.measure(setup, engine)
    rows = ((name, round(ms), round(theirs[name]), ms / theirs[name]) for name, ms in ours.items())
    table("Docker commands", ["Command", "berth ms", "Docker Engine ms", "Ratio"], rows)


def network(setup: Setup) -> None:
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
    table("Networks", ["Driver", "Path", "TCP MiB/s", "UDP MiB/s", "TCP latency µs", "UDP latency µs"], rows)


def storage(setup: Setup) -> None:
    names = ["read_mib_per_second", "write_mib_per_second", "random_read_iops", "random_write_iops", "synced_write_iops"]

    def measure() -> Figures:
        read, write, *_ = ceiling.disk(setup, ceiling.FASTEST)
        return {("ceiling", names[0]): read, ("ceiling", names[1]): write} | setup.bench(
            "storage", "--engine", engine, "--volumes=1", "--seconds", setup.seconds, "--directory", setup.work)

    with endpoints.cell(setup, "fio", "--hosts=1"), endpoints.engine(setup, "fio") as engine:
        figures = medians(setup, measure)
    cases = {"host": "Host", "ceiling": "Plain QEMU", "volume": "berth, volume", "own-disk": "berth, delta disk",
             "engine-volume": "Docker Engine, volume", "engine-overlay": "Docker Engine, overlay"}
    table("Storage", ["Target", "Read MiB/s", "Write MiB/s", "Random reads/s", "Random writes/s", "Synced writes/s"],
          ([title, *(figures.get((case, name), "") for name in names)] for case, title in cases.items()))


def disks(setup: Setup) -> None:
    columns = ["Read MiB/s", "Write MiB/s", "Random reads/s", "Random writes/s"]
    figures = medians(setup, lambda: {(title, column): value for title, options in ceiling.DISK_OPTIONS.items()
                                      for column, value in zip(columns, ceiling.disk(setup, options), strict=True)})
    table("Disk options in plain QEMU", ["Options", *columns],
          ([title, *(figures[title, column] for column in columns)] for title in ceiling.DISK_OPTIONS))


def decisions(setup: Setup) -> None:
    names = ["cpu_us_per_decision", "decide_us", "apply_us", "sync_us", "bytes_per_vm"]
    sizes = {hosts: medians(setup, partial(setup.bench, "plan", "--only=churn", "--hosts", hosts))
             for hosts in (100, 1000, 10_000, 100_000)}
    table("Placement decisions", ["Hosts", "CPU µs per decision", "Decide", "Apply", "Sync", "Bytes per VM", "CPU ratio"],
          ([hosts, *(figures["churn", name] for name in names), figures["churn", names[0]] / sizes[1000]["churn", names[0]]]
           for hosts, figures in sizes.items()))


def packing(setup: Setup) -> None:
    sources = [(path.name.split(".")[0], "azure", [f"--trace=azure:{path}", "--first=50000"]) for path in setup.traces]
    rows: list[list[str | float]] = []
    for name, case, options in sources or [("synthetic", "made-up", ["--first=10000"])]:
        for host in "64,256", "40,112", "80,160":
            figures = setup.bench("pack", "--host", host, *options)
            bound = figures[case, "lower_bound"]
            over = [figures[case, figure] / bound - 1 for figure in ("best_fit", "hosts_used", "hosts_after_moves")]
            plans = [(f"budget-{percent}%", "budget_moves") for percent in (1, 2, 5)] + [(case, "moves")]
            saved = [f"{figures[plan, 'hosts_saved']:.0f} / {figures[plan, moves]:.0f}" for plan, moves in plans]
            rows.append([name, host, bound, *(f"{share * 100:.1f} %" for share in over), *saved])
    table("Packing", ["Trace", "vCPUs, GiB", "Bound", "Best fit", "Online", "After moves",
                      "Hosts saved / moves: 1 %", "2 %", "5 %", "10 %"], rows)


PARTS = {part.__name__: part
         for part in (docker, network, migration, storage, disks, placement, fleet, decisions, packing)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default all")
    parser.add_argument("--seconds", type=int, default=3, help="duration of each qperf and fio test; default 3")
    parser.add_argument("--rounds", type=int, default=3, help="measurements to take the median of; default 3")
    parser.add_argument("--trace", type=Path, action="append", default=[], help="Azure trace to pack; repeatable")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to measure; default /var/tmp")
    parser.add_argument("--inputs", type=Path, nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {min(unknown)}; choose from {', '.join(PARTS)}")
    if min(options.seconds, options.rounds) < 1:
        parser.error("--seconds and --rounds must be at least 1")
    if missing := [path for path in (*options.trace, options.directory) if not path.exists()]:
        parser.error(f"{missing[0]} does not exist")
    if not options.inputs:
        # xtask first runs this script without --inputs, to validate the arguments before it builds anything.
        print("parts:", *(options.parts or PARTS))
        return
    for name in [name for name in os.environ if name.startswith(("DOCKER_", "BERTH_"))]:
        del os.environ[name]
    os.environ.update(DOCKER_HOST=endpoints.CELL, BERTH_API=endpoints.API, BERTH_ACCELERATOR=ceiling.ACCELERATOR)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    endpoints.create_lan()
    berth, assets, images, busybox = options.inputs
    print(f"{os.cpu_count()} cores, {ceiling.ACCELERATOR.upper()}")
    for program in berth, "qemu-system-x86_64", "dockerd", "nomad":
        if shutil.which(program):
            print(run(program, "--version").splitlines()[0], flush=True)
    for name in options.parts or PARTS:
        with tempfile.TemporaryDirectory(dir=options.directory.resolve()) as work:
            PARTS[name](Setup(berth, assets, images, busybox, Path(work), options.seconds, options.rounds, options.trace))


if __name__ == "__main__":
    try:
        main()
    except (RuntimeError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
