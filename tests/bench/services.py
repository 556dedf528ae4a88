"""Times the scale-up and the rolling update of one service on simulated hosts, on berth and on Nomad."""
import time

import berth_service
import nomad_service
from harness import Figures, Setup, medians, wait_until
from pages import Blocks, lines, table, text
from workload import Service

STEP_TIMEOUT_SECONDS = 1200


def services(setup: Setup) -> Blocks:
    def compare() -> Figures:
        with berth_service.start(setup) as service:
            ours = measure(setup, "berth", service)
        with nomad_service.start(setup.work, setup.workload, service.host_size) as job:
            return ours | measure(setup, "Nomad", job)

    figures, workload = medians(setup, compare), setup.workload
    steps = {"scale": f"Scale from 0 to {workload.replicas:,} replicas on {workload.hosts:,} hosts",
             "update": f"Update them, {workload.parallelism:,} at a time"}
    rows: list[list[str | float]] = []
    for step, title in steps.items():
        ours, theirs = figures["berth", step], figures["Nomad", step]
        our_harness, their_harness = figures["berth", f"{step} harness"], figures["Nomad", f"{step} harness"]
        rows.append([title, ours, theirs, theirs / ours, our_harness, their_harness, (theirs - their_harness) / ours])
    columns = ["Step", "berth s", "Nomad s", "Nomad / berth", "CPU s of berth's harness", "CPU s of Nomad's harness",
               "Ratio without Nomad's harness"]
    our_times, their_times = (" and ".join(text(figures[system, step]) for step in steps) for system in ("berth", "Nomad"))
    headline = f"A service scaled to {workload.replicas:,} replicas on simulated hosts, and then updated"
    return {"services": table(columns, rows),
            "headline-services": lines([headline, f"{our_times} s", f"Nomad: {their_times} s"])}


def measure(setup: Setup, system: str, service: Service) -> Figures:
    """Times each step from its request until the system's counters show its end. Then checks every task."""
    figures: Figures = {}
    replicas = setup.workload.replicas
    service.submit(0, 1)
    for step, release, is_done in ("scale", 1, service.is_running), ("update", 2, service.is_updated):
        started, cpu = time.monotonic(), service.harness_cpu()
        service.submit(replicas, release)
        wait_until(f"the step `{step}` on {system}", is_done, STEP_TIMEOUT_SECONDS)
        seconds, cpu = time.monotonic() - started, service.harness_cpu() - cpu
        figures |= {(system, step): seconds, (system, f"{step} harness"): cpu}
        print(f"{system}, {step}: {text(seconds)} s, and {text(cpu)} CPU s in the harness", flush=True)
        tasks = service.live_tasks()
        filled = len({slot for slot, is_current in tasks if is_current})
        if len(tasks) != replicas or filled != replicas:
            raise RuntimeError(f"after the step `{step}`, {system} has {len(tasks)} live tasks, "
                               f"and {filled} of {replicas} slots run the current release")
    return figures
