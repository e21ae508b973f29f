"""The differences from Docker that are intended. Any other fails the test, and so does one that no longer occurs."""

import re
from collections.abc import Collection, Iterator
from typing import NamedTuple


class Difference(NamedTuple):
    """A fact that a service's program has reported differently under the two systems."""

    step: str
    service: str
    fact: str
    docker: str
    swarmlet: str


class Explained(NamedTuple):
    topic: str
    """The row of "What differs" in docs/guides/migrating.md that explains it."""
    service: str
    """`PROJECT.SERVICE`."""
    steps: str
    fact: str
    swarmlet: str
    """A regular expression for the value under swarmlet."""
    warning: str = ""
    """The start of the warning that must name the line. Differences in defaults have no line."""


EXPLAINED = (
    Explained("Raw sockets", "everyday.plain", "deploy restart", "has_net_raw", "0"),
    Explained("Raw sockets", "everyday.plain", "deploy restart", "can /opt/ping/busybox true", "no"),
    Explained("Capabilities of other users", "process.user-name", "deploy", "capabilities", ".*CapBnd=800405fb.*"),
    Explained(
        "Capabilities of other users",
        "process.user-with-capability",
        "deploy",
        "capabilities",
        ".*CapEff=1000.*",
        "Podman gives these",
    ),
    Explained("Default limits", "process.unlimited", "deploy", "cgroup pids.max pids.max", "8192"),
    Explained("Default limits", "process.unlimited", "deploy", "has_memory_limit", "yes"),
    Explained("Restarts", "everyday.seed", "edit restart", "runs", "none"),
    Explained("Restarts", "everyday.migrate", "restart", "runs", "none"),
    Explained("Restarts", "lifecycle.once-per-release", "restart", "runs", "none"),
    Explained("Restarts", "lifecycle.once", "edit restart", "runs", "none"),
    Explained("Restarts", "failures.default", "deploy", "runs", "2"),
    Explained("Health checks", "failures.unhealthy", "deploy", "runs", "2"),
    Explained("Health checks", "failures.unhealthy", "deploy", "signals", "TERM"),
    Explained("Owners and modes", "everyday.plain", "deploy restart", "owner /", "0:0 555"),
    Explained("Owners and modes", "process.memory", "deploy", "owner /owned", "0:0 777", "Podman cannot set the owner"),
    Explained("Owners and modes", "storage.named-as-user", "deploy restart", "owner /new", "1000:1000 755"),
    Explained("Owners and modes", "storage.files", "deploy edit restart", "owner /from-file", "0:0 444"),
    Explained("Owners and modes", "storage.relative-data", "deploy restart", "owner /seeded", "1000:1000 755"),
    Explained("Volume options", "storage.named", "deploy edit restart", "flags /new", "rw nosuid nodev"),
    Explained(
        "Relative bind mounts",
        "storage.relative-file",
        "deploy edit restart",
        "writable /etc/writable.conf",
        "no",
        "is sent as read-only",
    ),
    Explained("Host names", "storage.anonymous", "edit restart", "keeps_host_name /seeded/host", "yes"),
    Explained("Host names", "network.host-with-data", "deploy", "hostname", "host-with-data-1", "the task keeps its"),
    Explained("Host names", "network.server", "deploy", "hostname -f", "box", "is not part of 'hostname -f'"),
    Explained("Service addresses", "network.replicas", "deploy", "count_addresses replicas", "1"),
    # Compose counts an interval from the image's last `docker tag`, so it pulls an image without one at each `up`.
    Explained("Image tags", "images.daily", "edit restart", "var VERSION", "1"),
    Explained("Image tags", "images.daily", "pull", "runs", "1"),
    Explained("Image tags", "images.weekly", "edit restart", "var VERSION", "1"),
    Explained("Image tags", "images.weekly", "pull", "runs", "1"),
    Explained("Image tags", "images.refresh", "edit restart", "var VERSION", "1"),
    Explained("Image tags", "images.refresh", "pull", "runs", "1"),
)


def find_explanation(project: str, step: str, service: str, fact: str) -> Explained | None:
    """Return the entry that expects a fact to differ in a step, if there is one."""
    of_service = (entry for entry in EXPLAINED if entry.service == f"{project}.{service}")
    return next((entry for entry in of_service if entry.fact == fact and step in entry.steps.split()), None)


def find_problems(project: str, differences: Collection[Difference], warnings: str) -> Iterator[str]:
    """Describe each unexplained difference, each explained one that did not occur, and each missing warning."""
    for difference in differences:
        entry = find_explanation(project, difference.step, difference.service, difference.fact)
        if entry is None or not re.fullmatch(entry.swarmlet, difference.swarmlet):
            yield f"unexplained: {difference}"
    found = {(difference.step, f"{project}.{difference.service}", difference.fact) for difference in differences}
    for entry in (entry for entry in EXPLAINED if entry.service.startswith(f"{project}.")):
        for step in entry.steps.split():
            if (step, entry.service, entry.fact) not in found:
                yield f"no longer occurs in the step '{step}': {entry}"
        if entry.warning and not re.search(rf"compose\.yaml:\d+:\d+: (\S+: )?{re.escape(entry.warning)}", warnings):
            yield f"no warning: {entry}"
