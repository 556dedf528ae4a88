"""One Nomad job on simulated clients, which report each allocation as soon as they have fetched it."""
import contextlib
import selectors
import time
from collections.abc import Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import nomad
from workload import MEMORY_MIB, MILLI_CPUS, HostSize, Workload

JOB = "v1/job/web"
# Yields the method and arguments of each call, and receives its response.
Client = Generator[tuple[str, dict[str, Any]], Any, None]


class Job:
    def __init__(self, port: int, workload: Workload, clients: Future[None]) -> None:
        self.port, self.workload, self.clients = port, workload, clients
        self.version = 0

    def submit(self, replicas: int, release: int) -> None:
        task = {"Name": "vm", "Driver": "qemu", "Config": {"image_path": "x"}, "Env": {"RELEASE": str(release)},
                "Resources": {"CPU": MILLI_CPUS, "MemoryMB": MEMORY_MIB}, "ShutdownDelay": 0}
        policy = {"MaxParallel": self.workload.parallelism, "MinHealthyTime": 0, "HealthCheck": "task_states"}
        group = {"Name": "g", "Count": replicas, "Tasks": [task], "Update": policy}
        nomad.http(self.port, JOB, {"Job": {"ID": "web", "Type": "service", "Datacenters": ["dc1"], "TaskGroups": [group]}})
        self.version = nomad.http(self.port, JOB)["Version"]

    def is_running(self) -> bool:
        if self.clients.done():
            self.clients.result()
        counts = nomad.http(self.port, f"{JOB}/summary")["Summary"]["g"]
        return bool(counts["Running"] == self.workload.replicas and counts["Starting"] == 0)

    def is_updated(self) -> bool:
        """Does not wait for the further evaluation that marks the deployment as successful."""
        if not self.is_running():
            return False
        deployment = nomad.http(self.port, f"{JOB}/deployment")
        healthy = deployment["TaskGroups"]["g"]["HealthyAllocs"]
        return bool(deployment["JobVersion"] == self.version and healthy == self.workload.replicas)

    def live_tasks(self) -> list[tuple[str, bool]]:
        return [(it["Name"], it["ClientStatus"] == "running" and it["JobVersion"] == self.version)
                for it in nomad.http(self.port, f"{JOB}/allocations") if it["ClientStatus"] != "complete"]

    def harness_cpu(self) -> float:
        return time.process_time()


@contextlib.contextmanager
def start(work: Path, workload: Workload, size: HostSize) -> Iterator[Job]:
    # The server stops first, which closes the connections and so ends the clients.
    with ThreadPoolExecutor(1) as pool, nomad.servers(work, 1) as port:
        nodes = nomad.register_nodes(port, workload.hosts, size.milli_cpus, size.memory_mib)
        clients = {nomad.Connection(port): client(node) for node in nodes}
        yield Job(port, workload, pool.submit(run_clients, clients))


def run_clients(clients: dict[nomad.Connection, Client]) -> None:
    """Runs all clients until a connection fails. A thread for each would take CPU time from the server."""
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        for connection, calls in clients.items():
            stack.callback(connection.close)
            selector.register(connection.socket, selectors.EVENT_READ, connection)
            connection.send(*next(calls))
        while True:
            for key, _ in selector.select():
                if (response := key.data.receive()) is not None:
                    key.data.send(*clients[key.data].send(response))


def client(node: dict[str, Any]) -> Client:
    """Watches a node's allocations with the three calls of a real client."""
    token = {"AuthToken": node["SecretID"]}
    watch = {"NodeID": node["ID"], "SecretID": node["SecretID"], **token}
    known: dict[bytes, int] = {}
    index = 1
    while True:
        listed = yield "Node.GetClientAllocs", {"MinQueryIndex": index, **watch}
        index, indexes = max(index, listed[b"Index"]), listed[b"Allocs"] or {}
        if changed := [name for name, modified in indexes.items() if modified > known.get(name, 0)]:
            fetched = (yield "Alloc.GetAllocs", {"AllocIDs": changed, **token})[b"Allocs"]
            known |= {it[b"ID"]: it[b"AllocModifyIndex"] for it in fetched}
            updates = list(map(report, fetched))
            # Retained allocations would keep Python's garbage collector busy.
            del fetched
            yield "Node.UpdateAlloc", {"Alloc": updates, **token}


def report(allocation: dict[bytes, Any]) -> dict[str, Any]:
    """Returns the update that reports an allocation as running and healthy, or as stopped."""
    runs = allocation[b"DesiredStatus"] == b"run"
    return {"ID": allocation[b"ID"], "NodeID": allocation[b"NodeID"], "ClientStatus": "running" if runs else "complete",
            "TaskStates": {"vm": {"State": "running" if runs else "dead"}}, "DeploymentStatus": {"Healthy": True}}
