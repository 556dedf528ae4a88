"""Processes and repeated measurements for the benchmarks."""
import contextlib
import dataclasses
import json
import os
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

Argument = str | int | Path
Figures = dict[tuple[str, str], float]


@dataclasses.dataclass
class Setup:
    berth: Path
    assets: Path
    images: Path
    busybox: Path
    work: Path
    seconds: int
    rounds: int
    traces: list[Path]

    def bench(self, *arguments: Argument) -> Figures:
        """Runs `berth bench`, and returns its figures by case and name. A failed check raises an error."""
        lines = map(json.loads, run(self.berth, "bench", *arguments, "--json").splitlines())
        return {(line["case"], line["figure"]): line["value"] for line in lines if "figure" in line}


def run(*command: Argument) -> str:
    argv = list(map(str, command))
    result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800)
    if result.returncode:
        raise RuntimeError(f"`{' '.join(argv)}` failed:\n{result.stdout[-2000:]}{result.stderr[-2000:]}")
    return result.stdout


@contextlib.contextmanager
def daemon(log: Path, *command: Argument, ready: str = "") -> Iterator[None]:
    """Runs a program for the duration of the block, which starts once the program has printed `ready`."""
    with log.open("w") as output:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        wait_until(f"`{ready}` in {log.name}", lambda: process.poll() is not None or ready in log.read_text())
        if process.poll() is not None:
            raise RuntimeError(f"{command[0]} exited:\n{log.read_text()[-3000:]}")
        yield
    finally:
        process.terminate()
        try:
            process.wait(120)
        except subprocess.TimeoutExpired:
            process.kill()


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting for {what}")
        time.sleep(0.1)


def wait_until_idle() -> None:
    """Waits until CPU usage stays below half a core for one second, for example once the warm pools have filled."""
    def idle_seconds() -> float:
        return float(Path("/proc/uptime").read_text().split()[1])

    def is_idle() -> bool:
        before = idle_seconds()
        time.sleep(1)
        return idle_seconds() - before > (os.cpu_count() or 1) - 0.5

    wait_until("an idle machine; stop other work first", is_idle)


def medians(setup: Setup, measure: Callable[[], Figures]) -> Figures:
    rounds = []
    for _ in range(setup.rounds):
        wait_until_idle()
        rounds.append(measure())
    return {key: statistics.median(figures[key] for figures in rounds if key in figures) for key in rounds[0]}


def ip(*lines: str) -> None:
    for line in lines:
        run("ip", *line.split())
