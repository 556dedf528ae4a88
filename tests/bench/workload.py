"""The service that part `services` runs on berth and on Nomad."""
from typing import NamedTuple, Protocol

# The simulated datastores hold the disks of this many replicas for each host, and of stopped tasks.
REPLICAS_PER_HOST_MAX = 40
# The size of a replica. Nomad counts CPU in MHz, and gets one for each thousandth of a CPU.
MILLI_CPUS = 250
MEMORY_MIB = 256


class Workload(NamedTuple):
    hosts: int
    replicas: int

    @property
    def parallelism(self) -> int:
        return max(1, self.replicas // 10)


class HostSize(NamedTuple):
    milli_cpus: int
    memory_mib: int


class Service(Protocol):
    def submit(self, replicas: int, release: int) -> None:
        """Creates or updates the service. A new release changes an environment variable, which replaces every task."""

    def is_running(self) -> bool:
        """Whether the system's counters show all replicas as running."""

    def is_updated(self) -> bool:
        """Whether they also show that the rolling update has replaced all replicas."""

    def live_tasks(self) -> list[tuple[str, bool]]:
        """Returns the slot of each task that has not ended, and whether it runs the last submitted release."""

    def harness_cpu(self) -> float:
        """Returns the CPU seconds that the simulated hosts and this script have used."""
