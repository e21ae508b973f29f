"""The restrictions and limits of a container whose service says nothing about them. Decision record 0182.

Rules:
- The node adds them when it makes a container. They are in no template, so a change of them replaces no container.
- Whatever the service says wins. A privileged container gets the limits and none of the restrictions.
- A default that the host can't enforce is left out: the engine would refuse to start the container.
- The seccomp profile is the engine's own.
"""

import os
import resource
from collections.abc import Collection
from pathlib import Path

import structlog
from msgspec import Struct

from swarmlet.model.service.container import Ulimit
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.cgroups import kernel_controllers
from swarmlet.node.runtime.podman.engine import Engine

DROPPED_CAPABILITIES = ("AUDIT_WRITE", "MKNOD", "NET_RAW", "SETFCAP")
"""Of Docker's fourteen. Entry points need the others to prepare their files and to change their user."""
PIDS = 8_192
"""A quarter of the smallest usual `kernel.pid_max`."""
OPEN_FILES_SOFT, OPEN_FILES_HARD = 65_536, 524_288
"""What Elasticsearch and MongoDB demand, and what systemd lets a service raise it to."""
SPARED_BYTES_MIN, SPARED_BYTES_MAX = 256 << 20, 2 << 30
"""Bounds of the tenth of its memory that the host keeps from any one container."""
PID_MAX = Path("/proc/sys/kernel/pid_max")

log = structlog.get_logger()


class DefaultLimits(Struct, frozen=True):
    """0: this host can't enforce it."""

    memory_bytes: int
    pids: int
    ulimits: tuple[Ulimit, ...]

    @classmethod
    def of(
        cls, host_memory_bytes: int, controllers: Collection[str], files_max: int, processes_max: int
    ) -> "DefaultLimits":
        """The last two are the agent's own hard limits, which an engine beside it can grant, too."""
        spared = min(max(host_memory_bytes // 10, SPARED_BYTES_MIN), SPARED_BYTES_MAX, host_memory_bytes // 2)
        return cls(
            host_memory_bytes - spared if "memory" in controllers else 0,
            PIDS if "pids" in controllers else 0,
            (
                Ulimit(name="nofile", soft=min(OPEN_FILES_SOFT, files_max), hard=min(OPEN_FILES_HARD, files_max)),
                # Beside any other ulimit Podman 4.3 forgets its configured ones, and asks for more than it may have.
                Ulimit(name="nproc", soft=processes_max, hard=processes_max),
            ),
        )


def with_defaults(template: TaskTemplate, defaults: DefaultLimits) -> TaskTemplate:
    options, limits = template.options, template.limits
    memory = defaults.memory_bytes and max(defaults.memory_bytes, template.reservations.memory_bytes)
    limits = limits.model_copy(
        update={"memory_bytes": limits.memory_bytes or memory, "pids": limits.pids or defaults.pids}
    )
    ulimits = {each.name: each for each in (*defaults.ulimits, *options.ulimits)}
    options = options.model_copy(update={"ulimits": tuple(ulimits.values())})
    if not options.privileged and not options.security.may_gain_privileges:
        security = options.security.model_copy(update={"no_new_privileges": True})
        options = options.model_copy(update={"security": security})
    named, dropped = {*template.cap_add, *template.cap_drop}, template.cap_drop
    if not options.privileged and "ALL" not in named:
        dropped += tuple(each for each in DROPPED_CAPABILITIES if each not in named)
    return template.model_copy(update={"options": options, "limits": limits, "cap_drop": dropped})


class EngineHost(Struct, frozen=True):
    is_rootless: bool
    limits: DefaultLimits

    @classmethod
    async def of(cls, engine: Engine) -> "EngineHost":
        """Root does not ask the engine, which takes up to a second for the answer. Raises `EngineRefused`."""
        is_rootless, controllers = False, kernel_controllers()
        if os.geteuid() != 0 and (info := await engine.info()).is_rootless:
            is_delegated = (info.cgroups, info.manager) == ("v2", "systemd")
            is_rootless, controllers = True, list(info.controllers if is_delegated else ())
        if missing := sorted({"memory", "pids"} - set(controllers)):
            log.warning("podman.default_limits_missing", controllers=missing, hint="see docs/guides/hardening.md")
        memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        return cls(is_rootless, DefaultLimits.of(memory_bytes, controllers, files, _processes_max()))


def _processes_max() -> int:
    """Podman lowers its own limit to the kernel's, or to 2 ** 20."""
    limits = resource.getrlimit(resource.RLIMIT_NPROC)[1], int(PID_MAX.read_text()), 1 << 20
    return min(each for each in limits if each != resource.RLIM_INFINITY)
