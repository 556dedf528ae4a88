"""Measures the longest wait of Redis clients during a live migration, and their outage when its host dies."""
import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median

import endpoints
from harness import Figures, Setup, medians_of, repeat, run, wait_until
from pages import Blocks, lines, table, text

PORT = 6379
DRIVERS = {"`kernel`": ["--network-driver=kernel"], "`kernel`, VXLAN": ["--network-driver=kernel", "--vxlan=4789"],
           "`switch`": ["--network-driver=switch"]}
CLIENTS = INSIDE, OUTSIDE = "container on a third host", "published port"
# The targets of a round's migrations. Redis must end on h1, which is then killed.
TARGETS = "h2", "h1"
# Each client asks whether the key `stop` exists, and repeats that after this time until it does.
SLEEP_SECONDS = 0.01
# A measurement continues until the source has stopped forwarding frames.
SETTLE_SECONDS = 3
# The client in a container. It prints its longest wait in microseconds.
CLIENT = f"""exec 3<>/dev/tcp/db/{PORT}; echo SET started 1 >&3; read -u 3 response; longest=0
until [[ $response == :1* ]]; do
    read -t {SLEEP_SECONDS} -u 3
    sent=${{EPOCHREALTIME/.}}; echo EXISTS stop >&3; read -u 3 response || exit 1
    (( wait = ${{EPOCHREALTIME/.}} - sent, longest = wait > longest ? wait : longest ))
done; echo $longest"""


def migration(setup: Setup) -> Blocks:
    rows: list[list[str | float]] = []
    outages, headlines = {}, []
    for driver, options in DRIVERS.items():
        rounds = repeat(setup, partial(measure_cell, setup, options))
        figures = medians_of(rounds)
        worst = {name: max(it[name, "worst"] for it in rounds) for name in ("downtime", *CLIENTS)}
        downtime, outages[driver] = figures["downtime", "median"], figures["outage", "seconds"]
        rows += [[driver, client, downtime, worst["downtime"], figures[client, "median"], worst[client],
                  figures[client, "idle"]] for client in CLIENTS]
        if driver == "`kernel`":
            headlines = [["Longest wait of a Redis client in a live migration",
                          f"{text(figures[INSIDE, 'median'])} ms, at worst {text(worst[INSIDE])}",
                          f"The VM is paused for {text(downtime)} ms"],
                         ["Redis answers again after its host dies", f"{text(outages[driver])} s", ""]]
    columns = ["Driver", "Client", "Reported downtime ms, median", "Worst", "Longest wait ms, median", "Worst",
               "Longest wait without a migration"]
    return {"migration": table(columns, rows), "headline-migration": lines(*headlines),
            "failover": table(["Driver", "Answers again after, s"], outages.items())}


def measure_cell(setup: Setup, options: list[str]) -> Figures:
    """Runs one round. It needs its own cell, because it ends with the loss of a host."""
    with endpoints.cell(setup, "redis", "--hosts=3", "--ports-at-hosts", *options) as state:
        address = start_containers(setup)
        _, inside, outside = measure(setup, address, None)
        samples = [measure(setup, address, host) for host in TARGETS]
        figures = {(INSIDE, "idle"): inside, (OUTSIDE, "idle"): outside,
                   ("outage", "seconds"): outage(setup, address, state)}
    for name, values in zip(("downtime", *CLIENTS), zip(*samples, strict=True), strict=True):
        figures |= {(name, "median"): median(values), (name, "worst"): max(values)}
    return figures


def outage(setup: Setup, address: str, state: str) -> float:
    """Kills the host of Redis, and returns the seconds until its published port answers again."""
    def answers() -> bool:
        try:
            return ask(address, "PING", timeout=0.5) == b"+PONG"
        except (OSError, RuntimeError):
            return False

    started = time.monotonic()
    run(setup.berth, "host", "kill", "h1", f"--state={state}")
    wait_until("Redis on another host", answers)
    return time.monotonic() - started


def start_containers(setup: Setup) -> str:
    """Starts Redis on h1 and an idle container on h3, and returns the address of h3."""
    run("docker", "network", "create", "shop")
    server = ["redis-server", "--protected-mode", "no", "--save", ""]
    containers = ("db", "h1", ["-p", f"{PORT}:{PORT}", "redis", *server]), ("client", "h3", ["redis", "sleep", "infinity"])
    for name, host, arguments in containers:
        run("docker", "run", "-d", "--name", name, "-m", "128m", "--network", "shop", *arguments)
        if json.loads(run(setup.berth, "get", "container-vm", name, "-o", "json"))["host"] != host:
            migrate(setup, name, host)
    wait_until("Redis", lambda: "Ready to accept" in run("docker", "logs", "db"))
    stream_address: str = json.loads(run(setup.berth, "get", "host", "h3", "-o", "json"))["stream_address"]
    return stream_address.rpartition(":")[0]


def migrate(setup: Setup, name: str, host: str) -> float:
    """Returns the downtime that berth reports, in milliseconds."""
    return float(json.loads(run(setup.berth, "migrate", name, "--to", host, "-o", "json"))[0]["downtime_ms"])


def measure(setup: Setup, address: str, target: str | None) -> tuple[float, float, float]:
    """Migrates Redis to `target`, if given. Returns the downtime and each client's longest wait, in milliseconds."""
    ask(address, "FLUSHALL")
    with ThreadPoolExecutor() as pool:
        inside = pool.submit(run, "docker", "exec", "client", "bash", "-c", CLIENT)
        try:
            wait_until("the client in the container", lambda: inside.done() or ask(address, "EXISTS started") == b":1")
            outside = pool.submit(longest_wait, address)
            downtime = migrate(setup, "db", target) if target else 0
            time.sleep(SETTLE_SECONDS)
        finally:
            ask(address, "SET stop 1")
        return downtime, int(inside.result()) / 1000, outside.result()


def longest_wait(address: str) -> float:
    """Runs the client of the published port, and returns its longest wait in milliseconds."""
    longest, response = 0.0, b""
    with socket.create_connection((address, PORT), timeout=60) as connection:
        while response != b":1":
            time.sleep(SLEEP_SECONDS)
            sent = time.monotonic()
            response = exchange(connection, "EXISTS stop")
            longest = max(longest, time.monotonic() - sent)
    return longest * 1000


def ask(address: str, command: str, timeout: float = 60) -> bytes:
    with socket.create_connection((address, PORT), timeout=timeout) as connection:
        return exchange(connection, command)


def exchange(connection: socket.socket, command: str) -> bytes:
    """Sends a command whose response is a status or an integer."""
    connection.sendall(f"{command}\r\n".encode())
    with connection.makefile("rb") as responses:
        response = responses.readline().strip()
    if not response.startswith((b"+", b":")):
        raise RuntimeError(f"Redis answered `{command}` with {response!r}")
    return response
