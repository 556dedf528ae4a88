"""Large cells through their public APIs: `berth bench fleet` at several sizes, and Nomad."""
from functools import partial
from statistics import median

import nomad
from harness import Figures, Setup, medians, table

RATE = ("fill", "vms_per_second")


def measure(setup: Setup, hosts: int, clusters: int, vms: int, tenants: int, *options: str) -> Figures:
    sizes = [f"--hosts={hosts}", f"--clusters={clusters}", f"--vms={vms}", f"--tenants={tenants}"]
    return medians(setup, partial(setup.bench, "fleet", *sizes, f"--directory={setup.work}", *options))


def placement(setup: Setup) -> None:
    peer = median(nomad.placements_per_second(setup.work, 1000, 100) for _ in range(setup.rounds))
    cells = {(hosts, clusters): measure(setup, hosts, clusters, 10 * hosts, 0, "--no-faults")
             for hosts, clusters in ((1000, 10), (10_000, 100), (10_000, 1))}
    rows: list[list[str | float]] = [["Nomad: allocations placed", 1000, "", peer, 1, ""]]
    rows += [["berth: container VMs running", hosts, clusters, it[RATE], it[RATE] / peer, it["fill", "p99_ms"]]
             for (hosts, clusters), it in cells.items()]
    table("Placement compared with Nomad", ["Work", "Hosts", "Clusters", "Per second", "Ratio to Nomad", "p99 ms"], rows)
    questions = {"capacity_ms": "`capacity`", "lose_host_ms": "`what-if lose`", "lose_cluster_ms": "`what-if lose-cluster`",
                 "distinct_batch_ms": "A batch of 4,096 different sizes"}
    table("An operator's questions", ["Question", "1,000 hosts, ms", "10,000 hosts, ms"],
          ([title, cells[1000, 10]["question", name], cells[10_000, 100]["question", name]]
           for name, title in questions.items()))


def fleet(setup: Setup) -> None:
    cells = [measure(setup, hosts, hosts // 100, 10 * hosts, hosts // 10) for hosts in (1000, 10_000)]
    rows = {
        "Container VMs brought to running, per second": RATE,
        "p99 of a create while filling, ms": ("fill", "p99_ms"),
        "Schedulers' CPU per container VM, µs": ("fill", "cpu_us_per_vm"),
        "Bytes to nodes per container VM": ("fill", "bytes_to_nodes_per_vm"),
        "p99 from create to running while replacing, ms": ("replace", "p99_ms"),
        "p99 of a console request, ms": ("console under load", "p99_ms"),
        "p99 of a scrape, ms": ("scrape under load", "p99_ms"),
        "Leader's memory, MiB": ("cell", "leader_mib"),
        "Lost rack: until all run again, s": ("lose rack", "seconds"),
        "Cluster drain, s": ("drain cluster", "seconds"),
        "Killed leader: until the next write, s": ("kill leader", "next_write_seconds"),
        "Killed leader: until all hosts are back, s": ("kill leader", "seconds"),
        "Killed leader: MiB to nodes": ("kill leader", "mib_to_nodes"),
        "Restart of that replica, s": ("restart replica", "seconds"),
    }
    table("A fleet with tenants", ["Figure", "1,000 hosts", "10,000 hosts"],
          ([title, *(cell[key] for cell in cells)] for title, key in rows.items()))
