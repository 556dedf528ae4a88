"""One berth service, with a network and a published port, on the hosts of `berth simulate fleet`, through the Docker API."""
import contextlib
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import OPENER, Setup, cpu_seconds, daemon, request
from workload import MEMORY_MIB, MILLI_CPUS, HostSize, Workload


class Service:
    def __init__(self, docker: str, workload: Workload, simulator: int, host_size: HostSize) -> None:
        self.docker, self.workload, self.simulator, self.host_size = docker, workload, simulator, host_size
        self.environment: list[str] = []

    def submit(self, replicas: int, release: int) -> None:
        self.environment = [f"RELEASE={release}"]
        task = {"ContainerSpec": {"Image": "bench", "Command": ["sleep"], "Env": self.environment},
                "Resources": {"Limits": {"NanoCPUs": MILLI_CPUS * 10**6, "MemoryBytes": MEMORY_MIB << 20}},
                "Networks": [{"Target": "front"}]}
        # A monitor time of 0 would select the default, so it is one nanosecond.
        policy = {"Parallelism": self.workload.parallelism, "Monitor": 1, "Order": "stop-first", "FailureAction": "pause"}
        spec = {"Name": "web", "Labels": {"berth.drain": "0s"}, "Mode": {"Replicated": {"Replicas": replicas}},
                "TaskTemplate": task, "UpdateConfig": policy,
                "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}
        existing = request(f"{self.docker}/services")
        action = f"web/update?version={existing[0]['Version']['Index']}" if existing else "create"
        request(f"{self.docker}/services/{action}", spec)

    def is_running(self) -> bool:
        return self.runs_all(self.status())

    def is_updated(self) -> bool:
        status = self.status()
        if status["UpdateStatus"]["State"] == "paused":
            raise RuntimeError(status["UpdateStatus"]["Message"])
        return status["UpdateStatus"]["State"] == "completed" and self.runs_all(status)

    def live_tasks(self) -> list[tuple[str, bool]]:
        tasks = ((it["Slot"], it["Status"]["State"], it["Spec"]["ContainerSpec"]) for it in request(f"{self.docker}/tasks"))
        return [(str(slot), state == "running" and container["Env"] == self.environment)
                for slot, state, container in tasks if state not in ("complete", "shutdown")]

    def harness_cpu(self) -> float:
        return cpu_seconds(self.simulator) + time.process_time()

    def status(self) -> Any:
        return request(f"{self.docker}/services?status=true")[0]

    def runs_all(self, status: Any) -> bool:
        return bool(status["ServiceStatus"]["RunningTasks"] == self.workload.replicas)


@contextlib.contextmanager
def start(setup: Setup) -> Iterator[Service]:
    folder = Path(tempfile.mkdtemp(dir=setup.work))
    # With a tenant, the hosts have a fixed size even in an empty cell. The service belongs to another endpoint.
    fleet = ["simulate", "fleet", f"--hosts={setup.workload.hosts}", "--clusters=1", "--vms=0", "--tenants=1"]
    with daemon(folder / "log", "env", f"TMPDIR={folder}", setup.berth, *fleet, ready="BERTH_API=") as simulator:
        configuration = next(folder.glob("*/scheduler-1/scheduler.toml")).read_text()
        addresses = dict(re.findall(r'\[(\w+)\]\nlisten = "(.*)"', configuration))
        api, docker = (f"http://{addresses[name]}" for name in ("api", "docker"))
        # Simulated hosts load any archive as the image `bench`.
        with OPENER.open(f"{docker}/images/load", b"archive", 120) as response:
            response.read()
        request(f"{docker}/swarm/init", {"ListenAddr": "127.0.0.1"})
        subnets = [{"Subnet": "10.90.0.0/16"}]
        request(f"{docker}/networks/create", {"Name": "front", "Driver": "overlay", "IPAM": {"Config": subnets}})
        capacity = request(f"{api}/v1/hosts?limit=1")["items"][0]["capacity"]
        yield Service(docker, setup.workload, simulator, HostSize(capacity["cpu_millis"], capacity["memory_bytes"] >> 20))
