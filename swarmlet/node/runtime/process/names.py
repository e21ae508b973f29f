"""How a plain process learns the names of services: by variables, and by a file that it sees as /etc/hosts."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from swarmlet.node.runtime.process import supervisor
from swarmlet.node.runtime.process.command import DEFAULT_PATH, account_of
from swarmlet.node.runtime.process.exec import run_beside

HOSTS = Path(supervisor.HOSTS)
SUPERVISOR = (sys.executable, "-I", "-S", "-E", supervisor.__file__)
TRIED_WITHIN_S = 30.0


class TaskNames(NamedTuple):
    hosts_file: str
    """Empty: it sees the host's own."""
    environment: Mapping[str, str]
    """Weaker than the service's own variables."""


NO_NAMES = TaskNames("", {})


def hosts_file_wrapper(hosts_file: str, user: str) -> tuple[str, ...]:
    """The words before a command that is to run as `user`, and to see that file."""
    uid, gid = account_of(user) or (supervisor.STAY, supervisor.STAY)
    return (*SUPERVISOR, supervisor.BESIDE, hosts_file, str(uid), str(gid))


async def why_no_hosts_file(path: Path) -> str:
    """Empty where this host lets a process have one. Raises `ContainerRuntimeError`.

    A process of its own tries it: under AppArmor the first step succeeds, and there is no way back from it.
    """
    wrapper = hosts_file_wrapper(str(path), "")
    tried = await run_beside(("true",), {"PATH": DEFAULT_PATH}, "/", "", TRIED_WITHIN_S, wrapper)
    return (tried.output.strip() or f"exit status {tried.exit_code}") if tried.exit_code else ""
