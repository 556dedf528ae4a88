"""Compares bind mounts with a disk volume, in one container."""
import endpoints
from harness import Figures, Setup, medians, run
from pages import Blocks, table

PLACES = {"volume": "Disk volume", "file-disk": "[File disk](files.md#file-disks)",
          "live": "Live mount, through the file server"}
WORKLOADS = {
    "files": "for n in $(seq 500); do echo $n >$n; done",
    "initdb": 'chown postgres .; su postgres -c "$(echo /usr/lib/postgresql/*/bin/initdb) -A trust -D ." >/dev/null',
}
# `initdb` on the live mount would take longer than all other cases together.
CASES = [(place, workload) for workload in WORKLOADS for place in PLACES if (place, workload) != ("live", "initdb")]


def mounts(setup: Setup) -> Blocks:
    with endpoints.cell(setup, "postgres", "--hosts=1"):
        start_container(setup)
        figures = medians(setup, measure)
    rows: list[list[str | float]] = []
    for place, title in PLACES.items():
        rows.append([title])
        for workload in WORKLOADS:
            seconds = figures.get((place, workload))
            rows[-1] += ["", ""] if seconds is None else [seconds, seconds / figures["volume", workload]]
    return {"mounts": table(["Mount", "Create 500 small files, s", "Ratio", "`initdb`, s", "Ratio"], rows)}


def start_container(setup: Setup) -> None:
    project = setup.work / "project"
    # An empty directory gets a file disk. One with a file is mounted through the file server.
    (project / "file-disk").mkdir(parents=True)
    (project / "live").mkdir()
    (project / "live/seed").touch()
    run(setup.berth, "files", "push", project)
    run("docker", "run", "-d", "--name=db", "--memory=512m", "--volume=volume:/volume",
        f"--volume={project}/file-disk:/file-disk", f"--volume={project}/live:/live", "postgres", "sleep", "infinity")
    volume, file_disk, live = run("docker", "exec", "db", "stat", "-fc", "%T", *(f"/{it}" for it in PLACES)).split()
    if file_disk != volume or live == volume:
        raise RuntimeError(f"unexpected file systems: volume {volume}, file disk {file_disk}, live mount {live}")


def measure() -> Figures:
    """Returns the seconds of each case by the guest's clock, including a final sync."""
    figures: Figures = {}
    for place, workload in CASES:
        script = (f"rm -rf /{place}/run; mkdir /{place}/run; cd /{place}/run; sync\n"
                  f"start=$(date +%s%N); {WORKLOADS[workload]}; sync -f .; echo $(($(date +%s%N) - start))")
        figures[place, workload] = int(run("docker", "exec", "db", "bash", "-ec", script)) / 1e9
    return figures
