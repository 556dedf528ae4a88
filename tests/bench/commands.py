"""Times docker commands at the client."""
import concurrent.futures
import filecmp
import os
import statistics
import subprocess
import time

from harness import Setup, run, wait_until_idle

BURST = 20


def measure(setup: Setup, host: str) -> dict[str, float]:
    """Runs one round, and returns each command's median time in milliseconds. Removes all containers of the endpoint."""
    samples: dict[str, list[float]] = {}

    def docker(line: str) -> None:
        subprocess.run(["docker", "-H", host, *line.split()], stdout=subprocess.DEVNULL, cwd=setup.work, check=True)

    def timed(name: str, line: str, count: int = 1, clients: int = 1) -> None:
        for number in range(count):
            started = time.monotonic()
            with concurrent.futures.ThreadPoolExecutor(clients) as pool:
                list(pool.map(docker, [line.format(number)] * clients))
            samples.setdefault(name, []).append((time.monotonic() - started) * 1000)

    def reset() -> None:
        if containers := run("docker", "-H", host, "ps", "-aq"):
            docker(f"rm -f {containers}")
        wait_until_idle()

    timed("`run --rm busybox true`", "run --rm busybox true", 11)
    reset()
    timed("`run -d`", "run -d --name c{} busybox sleep 600", 11)
    wait_until_idle()
    timed("`exec true`", "exec c0 true", 11)
    timed("`logs`", "logs c0", 11)
    timed("`stop -t 0`", "stop -t 0 c{}", 11)
    timed("`start`", "start c{}", 11)
    timed("`rm -f` of a running container", "rm -f c{}", 11)
    for number in range(11):
        docker(f"run -d --name c{number} -v v{number}:/data busybox sleep 600")
    wait_until_idle()
    timed("The same with a volume", "rm -f c{}", 11)
    reset()
    timed("`create`", "create --name c{} busybox true", 100)
    timed("`ps -a` with 100 containers", "ps -a", 11)
    timed("`rm`", "rm c{}", 100)
    (setup.work / "in").write_bytes(os.urandom(64 << 20))
    timed(f"{BURST} concurrent `run --rm`", "run --rm busybox true", clients=BURST)
    reset()
    timed(f"{BURST} concurrent `run -d`", "run -d busybox sleep 600", clients=BURST)
    reset()
    docker("run -d --name copy busybox sleep 600")
    docker("run -d --name dd busybox sleep 600")
    wait_until_idle()
    timed("`exec dd` of 64 MiB to a file", "exec dd dd if=/dev/zero of=/file bs=1M count=64 status=none")
    timed("`cp` of 64 MiB in", "cp in copy:/file")
    timed("`cp` of 64 MiB out", "cp copy:/file out")
    timed("`exec cat` of 64 MiB", "exec copy cat /file")
    if not filecmp.cmp(setup.work / "in", setup.work / "out", shallow=False):
        raise RuntimeError("the file that was copied out differs from the original")
    reset()
    # The first few runs create the VM template for this memory size.
    timed("`run --rm -m 2g`", "run --rm -m 2g busybox true", 11)
    reset()
    timed("The same with `berth.boot=cold`", "run --rm -m 2g -l berth.boot=cold busybox true")
    return {name: statistics.median(times) for name, times in samples.items()}
