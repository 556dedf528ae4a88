"""Processes and repeated measurements for the benchmarks."""
import contextlib
import dataclasses
import json
import os
import statistics
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from workload import Workload

Argument = str | int | Path
Figures = dict[tuple[str, str], float]
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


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
    workload: Workload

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


def request(url: str, body: object = None) -> Any:
    """Sends a GET, or a POST if there is a body, and returns the JSON response."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with OPENER.open(urllib.request.Request(url, data, {"Content-Type": "application/json"}), timeout=120) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{url} answered {error.code}: {error.read()[:2000].decode(errors='replace')}") from error


@contextlib.contextmanager
def daemon(log: Path, *command: Argument, ready: str = "") -> Iterator[int]:
    """Runs a program for the duration of the block, which starts once it has printed `ready`. Yields its process ID."""
    with log.open("w") as output:
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        wait_until(f"`{ready}` in {log.name}", lambda: process.poll() is not None or ready in log.read_text())
        if process.poll() is not None:
            raise RuntimeError(f"{command[0]} exited:\n{log.read_text()[-3000:]}")
        yield process.pid
    finally:
        process.terminate()
        try:
            process.wait(120)
        except subprocess.TimeoutExpired:
            process.kill()


def wait_until(what: str, condition: Callable[[], object], seconds: int = 300) -> None:
    deadline = time.monotonic() + seconds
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


def cpu_seconds(process: int) -> float:
    user, system = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def repeat(setup: Setup, measure: Callable[[], Figures]) -> list[Figures]:
    """Returns the figures of each round. A round starts on an idle machine."""
    rounds = []
    for _ in range(setup.rounds):
        wait_until_idle()
        rounds.append(measure())
    return rounds


def medians_of(rounds: list[Figures]) -> Figures:
    return {key: statistics.median(figures[key] for figures in rounds if key in figures) for key in rounds[0]}


def medians(setup: Setup, measure: Callable[[], Figures]) -> Figures:
    return medians_of(repeat(setup, measure))


def ip(*lines: str) -> None:
    for line in lines:
        run("ip", *line.split())
