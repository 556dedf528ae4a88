"""Large cells through their public APIs: `berth bench fleet` at several sizes, and Nomad."""
from functools import partial

import nomad
from harness import Figures, Setup, medians, medians_of, repeat
from pages import Blocks, exact, lines, table, text

RATE = ("fill", "vms_per_second")
# Container VMs in each cell that is compared with Nomad.
PLAIN_VMS = 20_000
QUESTIONS = {"capacity_ms": "`capacity`", "lose_host_ms": "`what-if lose`", "lose_cluster_ms": "`what-if lose-cluster`",
             "distinct_batch_ms": "A batch of 4,096 different sizes"}


def measure(setup: Setup, hosts: int, clusters: int, vms: int, tenants: int, *options: str) -> Figures:
    sizes = [f"--hosts={hosts}", f"--clusters={clusters}", f"--vms={vms}", f"--tenants={tenants}"]
    return medians(setup, partial(setup.bench, "fleet", *sizes, f"--directory={setup.work}", *options))


def placement(setup: Setup) -> Blocks:
    peer = medians(setup, lambda: {RATE: nomad.placements_per_second(setup.work, 1000, 100)})[RATE]
    cells = {(hosts, clusters): measure(setup, hosts, clusters, vms, 0, "--no-faults")
             for hosts, clusters, vms in ((1000, 10, 10_000), (10_000, 100, PLAIN_VMS), (10_000, 1, PLAIN_VMS))}
    rows: list[list[str | float]] = [["Nomad: allocations placed", exact(1000), "", peer, exact(1), ""]]
    rows += [["berth: container VMs running", exact(hosts), exact(clusters), it[RATE], it[RATE] / peer, it["fill", "p99_ms"]]
             for (hosts, clusters), it in cells.items()]
    small, large = cells[1000, 10], cells[10_000, 100]
    return {
        "placement": table(["Work", "Hosts", "Clusters", "Per second", "Ratio to Nomad", "p99 ms"], rows),
        "questions": table(["Question", "1,000 hosts, ms", "10,000 hosts, ms"],
                           ([title, small["question", name], large["question", name]] for name, title in QUESTIONS.items())),
        "headline-placement": lines(["Container VMs started through `/v1`, on 1,000 and 10,000 simulated hosts",
                                     f"{text(small[RATE])} and {text(large[RATE])} a second",
                                     f"Nomad places {text(peer)} a second on 1,000"]),
    }


def fleet(setup: Setup) -> Blocks:
    cells = {hosts: measure(setup, hosts, hosts // 100, 10 * hosts, hosts // 10) for hosts in (1000, 10_000)}
    rows = {
        "Container VMs brought to running, per second": RATE,
        "p99 of a create while filling, ms": ("fill", "p99_ms"),
        "Schedulers' CPU per container VM, µs": ("fill", "cpu_us_per_vm"),
        "Bytes to nodes per container VM": ("fill", "bytes_to_nodes_per_vm"),
        "p99 from create to running while replacing, ms": ("replace", "p99_ms"),
        "p99 of a console request, ms": ("console under load", "p99_ms"),
        "p99 of a scrape, ms": ("scrape under load", "p99_ms"),
        "`capacity`, ms": ("question", "capacity_ms"),
        "Leader's memory, MiB": ("cell", "leader_mib"),
        "Lost rack: until all run again, s": ("lose rack", "seconds"),
        "Cluster drain: container VMs": ("drain cluster", "vms"),
        "Cluster drain, s": ("drain cluster", "seconds"),
        "Killed leader: until the next write, s": ("kill leader", "next_write_seconds"),
        "Killed leader: until all hosts are back, s": ("kill leader", "seconds"),
        "Killed leader: MiB to nodes": ("kill leader", "mib_to_nodes"),
        "Restart of that replica, s": ("restart replica", "seconds"),
    }
    small, large = (text(cell[RATE]) for cell in cells.values())
    return {"fleet": table(["Figure", *(f"{hosts:,} hosts" for hosts in cells)],
                           ([title, *(cell[key] for cell in cells.values())] for title, key in rows.items())),
            "headline-fleet": lines(["The same with tenants, networks, ports, volumes and rules",
                                     f"{small} and {large} a second", ""])}


def restart(setup: Setup) -> Blocks:
    # In `berth bench restart`, `--rounds` is the number of kills in one cell.
    options = "--hosts=1000", "--vms=100000", "--rounds=3", f"--directory={setup.work}"
    rounds = repeat(setup, partial(setup.bench, "restart", *options))
    figures = medians_of(rounds) | {("restart", "worst"): max(it["restart", "worst"] for it in rounds)}
    columns = {"Snapshot, MiB": ("snapshot", "size"), "Decoding it, ms": ("snapshot", "decode_ms"),
               "Failover, ms": ("failover", "median"), "Restart, ms": ("restart", "median"),
               "Worst restart, ms": ("restart", "worst")}
    return {"restart": table(list(columns), [[figures[key] for key in columns.values()]])}


def risks(setup: Setup) -> Blocks:
    figures = medians(setup, partial(setup.bench, "risks", "--hosts=1000", "--vms=10000"))
    return {"risks": table(["Cell", "Assessment, ms"],
                           ([f"`{case}`", value] for (case, name), value in figures.items() if name == "assessment_ms"))}
