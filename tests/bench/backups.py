"""Compares the first backup and the restore of an almost empty volume of 1 TiB with those of 1 GiB."""
import time
import uuid
from functools import partial

import endpoints
from harness import Figures, Setup, medians, run, wait_until_idle
from pages import Blocks, table

CAPACITIES = {"1 GiB": "1GB", "1 TiB": "1024GB"}
JOBS = "backup", "restore"
# The backup store of a local cell, which is a directory.
STORE = "backups"


def backups(setup: Setup) -> Blocks:
    with endpoints.cell(setup, "busybox", "--hosts=1"):
        figures = medians(setup, partial(measure, setup))
    rows: list[list[str | float]] = [
        [size, *(it for job in JOBS for it in (figures[size, job], figures[size, job] / figures["1 GiB", job]))]
        for size in CAPACITIES]
    return {"backups": table(["Capacity", "Backup, s", "Ratio", "Restore, s", "Ratio"], rows)}


def measure(setup: Setup) -> Figures:
    figures: Figures = {}
    for size, capacity in CAPACITIES.items():
        # The store keeps the backups of earlier rounds, so a first backup needs a new name.
        volume = f"data-{uuid.uuid4().hex[:8]}"
        run("docker", "volume", "create", "-o", f"Capacity={capacity}", volume)
        run_in(volume, "echo kept >/data/file")
        figures[size, "backup"] = time_job(setup, "backup", volume, f"--to={STORE}")
        run_in(volume, "rm /data/file")
        figures[size, "restore"] = time_job(setup, "restore", volume, f"--from={STORE}")
        run_in(volume, "grep -q kept /data/file")
        run("docker", "volume", "rm", volume)
    return figures


def run_in(volume: str, script: str) -> None:
    run("docker", "run", "--rm", "--network=none", f"--volume={volume}:/data", "busybox", "sh", "-c", script)


def time_job(setup: Setup, *arguments: str) -> float:
    """Returns the seconds that a `berth volume` command takes."""
    run("sync")
    wait_until_idle()
    started = time.monotonic()
    run(setup.berth, "volume", *arguments)
    return time.monotonic() - started
