"""The suites `ansible` and `testcontainers`: both clients, configured as in docs/docker-differences.md.

The suites need no registry. A suite stops if busybox cannot be loaded, because Testcontainers would try to pull it.
"""

import sys
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from clients import LOAD, Check, Shell

HERE = Path(__file__).resolve().parent
PACKAGES = {"ansible": ["ansible==12.3.0", "ansible-core==2.19.15", "requests==2.34.2"],  # community.docker 4.8.5
            "testcontainers": ["testcontainers==4.15.0", "docker==7.2.0"]}

PLAY = 'ansible-playbook -i localhost, -c local -e ansible_python_interpreter=python --diff "$SUITES/playbook.yml"'
PAGE = ('port=$(docker port play-web 80) && '
        'curl -sS --noproxy "*" --retry 20 --retry-all-errors -m 10 "http://$ADDRESS:${port##*:}/"')

CHECKS = {
    "ansible": [
        Check("the first run creates everything", PLAY, r" ok=4 +changed=4 "),
        Check("the options are set", "docker inspect -f '{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}} "
              "{{.State.Health.Status}}' play-store play-web", "^134217728 on-failure healthy\n0 unless-stopped healthy$"),
        Check("the published port responds", PAGE, "^1 stored$"),
        Check("the second run changes nothing", PLAY, r" ok=4 +changed=0 "),
        Check("a new variable recreates one container", f"{PLAY} -e release=2 && {PAGE}",
              r"(?s) ok=4 +changed=1 .*^2 stored$"),
        Check("remove", "docker rm -f play-web play-store && docker network rm play-net && docker volume rm play-data",
              "^play-data$"),
    ],
    "testcontainers": [
        Check("the session ends without an error", 'python -u "$SUITES/testcontainers_session.py" > session', ""),
        Check("wait for a log line", "cat session", "^log: listening as store$"),
        Check("a mapped port serves a copied file", "cat session", "^port: copied$"),
        Check("exec", "cat session", "^exec: 3 store$"),
        Check("a network alias resolves", "cat session", "^alias: 0 copied$"),
        Check("no containers or networks remain", "for kind in 'container ls -a' 'network ls'; do "
              "docker $kind -qf label=org.testcontainers || exit; done", r"\A\Z"),
    ],
}


def run(suite: str, programs: Path, arguments: Namespace, environment: dict[str, str],
        shell: Shell) -> Iterator[tuple[str, bool, str]]:
    """Yields each check's name, whether it passed, and its failure message. `programs` is the virtualenv's `bin`."""
    home = Path(environment["SCRATCH"], suite)
    home.mkdir()
    # The user's own settings could name another endpoint, as `tc.host` in ~/.testcontainers.properties does.
    environment = {name: value for name, value in environment.items()
                   if not name.startswith(("ANSIBLE_", "TC_", "TESTCONTAINERS_"))}
    environment |= {
        "PATH": f"{programs}:{environment['PATH']}", "HOME": str(home), "SUITES": str(HERE), "LC_ALL": "C.UTF-8",
        "BUSYBOX": str(arguments.images.resolve() / "busybox.tar"),
        "ADDRESS": urlsplit(arguments.host).hostname or "127.0.0.1",
        "TESTCONTAINERS_RYUK_DISABLED": "true", "TESTCONTAINERS_CONNECTION_MODE": "docker_host"}
    environment["TESTCONTAINERS_HOST_OVERRIDE"] = environment["ADDRESS"]
    for check in [LOAD, *CHECKS[suite]]:
        reason = check.failure(*shell(check.command, home, environment))
        print(f"== {'FAILED' if reason else 'ok'} {suite}: {check.name}\n{reason}".strip(), file=sys.stderr)
        yield check.name, not reason, reason
        if reason and check is LOAD:
            return
