"""Default security restrictions and resource limits for containers.

- The node adds them at container creation. They are not in the template, so changing them replaces no container.
- The service's own settings win. A privileged container gets the limits but not the restrictions.
- A default that the host cannot enforce is omitted, since the engine would refuse to start the container.
- `host_config` adds the seccomp profile.
"""

import os
import resource
from collections.abc import Collection
from pathlib import Path

import structlog
from msgspec import Struct

from swarmlet.model.service.container import NET_RAW, Namespace, Ulimit
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.cgroups import kernel_controllers
from swarmlet.node.runtime.podman.engine import PodmanEngine

OMITTED_BY_PODMAN = ("AUDIT_WRITE", "MKNOD", "SYS_CHROOT")
"""The capabilities that Docker grants by default and that some releases of Podman do not."""
DEFAULT_PIDS_LIMIT = 8_192
"""A quarter of the smallest usual `kernel.pid_max`."""
OPEN_FILES_SOFT = 65_536
"""The soft limit on open files. Elasticsearch and MongoDB demand this many."""
OPEN_FILES_HARD = 524_288
"""The hard limit on open files, the same as systemd gives its services."""

# The default memory limit of a container leaves a tenth of the host's memory free, within these bounds.
HOST_RESERVE_BYTES_MIN = 256 << 20
HOST_RESERVE_BYTES_MAX = 2 << 30

SHM_BYTES = 64 << 20
"""The size of /dev/shm, as in Docker. Podman's default is a little smaller."""
PID_MAX = Path("/proc/sys/kernel/pid_max")

log = structlog.get_logger()


class DefaultLimits(Struct, frozen=True):
    """Default resource limits for containers. 0 means that this host cannot enforce the limit."""

    memory_bytes: int
    pids: int
    ulimits: tuple[Ulimit, ...]

    @classmethod
    def for_host(
        cls, host_memory_bytes: int, controllers: Collection[str], files_max: int, processes_max: int
    ) -> "DefaultLimits":
        """Compute the default limits for a host.

        `files_max` and `processes_max` are the agent's hard limits, which a local engine can also grant.
        """
        reserve_bytes = max(host_memory_bytes // 10, HOST_RESERVE_BYTES_MIN)
        reserve_bytes = min(reserve_bytes, HOST_RESERVE_BYTES_MAX, host_memory_bytes // 2)
        return cls(
            memory_bytes=host_memory_bytes - reserve_bytes if "memory" in controllers else 0,
            pids=DEFAULT_PIDS_LIMIT if "pids" in controllers else 0,
            ulimits=(
                Ulimit(name="nofile", soft=min(OPEN_FILES_SOFT, files_max), hard=min(OPEN_FILES_HARD, files_max)),
                # `nproc` must be set as well: once any ulimit is given, Podman 4.3 ignores its configured limits and
                # requests more processes than it is allowed.
                Ulimit(name="nproc", soft=processes_max, hard=processes_max),
            ),
        )


def apply_container_defaults(template: TaskTemplate, defaults: DefaultLimits) -> TaskTemplate:
    """Return the template with default limits and capabilities filled in."""
    # A default memory limit is never below the task's reservation.
    can_limit_memory = defaults.memory_bytes != 0
    default_memory_bytes = max(defaults.memory_bytes, template.reservations.memory_bytes) if can_limit_memory else 0
    memory_bytes = template.limits.memory_bytes or default_memory_bytes
    pids = template.limits.pids or defaults.pids
    limits = template.limits.model_copy(update={"memory_bytes": memory_bytes, "pids": pids})

    options = template.options
    ulimits = {ulimit.name: ulimit for ulimit in (*defaults.ulimits, *options.ulimits)}
    security = options.security.model_copy(update={"no_new_privileges": template.forbids_new_privileges})
    options = options.model_copy(update={"ulimits": tuple(ulimits.values()), "security": security})
    if Namespace.IPC not in options.host_namespaces:
        options = options.model_copy(update={"shm_size_bytes": options.shm_size_bytes or SHM_BYTES})

    # Adjust the default capabilities, except those that the service adds or drops explicitly.
    named_capabilities = {*template.cap_add, *template.cap_drop}
    cap_add = template.cap_add
    cap_drop = template.cap_drop
    if not options.privileged and "ALL" not in named_capabilities:
        if NET_RAW not in named_capabilities:
            cap_drop += (NET_RAW,)  # with raw sockets, a task could pose as other tasks
        # Add Docker's extra capabilities only for root. Podman would let any user use an added capability, whereas
        # Docker reserves them for root.
        if template.user.partition(":")[0] in ("root", "0"):
            cap_add += tuple(capability for capability in OMITTED_BY_PODMAN if capability not in named_capabilities)
    return template.model_copy(update={"options": options, "limits": limits, "cap_add": cap_add, "cap_drop": cap_drop})


def list_unwanted_variables(template: TaskTemplate, image_environment: Collection[str]) -> list[str]:
    """Return the variables that Podman would set and Docker would not. With `TERM`, programs colour their logs."""
    image_variables = {assignment.partition("=")[0] for assignment in image_environment}
    unwanted_variables = {"container"} if template.options.tty else {"container", "TERM"}
    return sorted(unwanted_variables - image_variables)


class EngineHost(Struct, frozen=True):
    """Properties of the engine's host: rootless mode and enforceable default limits."""

    is_rootless: bool
    limits: DefaultLimits

    @classmethod
    async def detect(cls, engine: PodmanEngine) -> "EngineHost":
        """Detect the host's properties. Raises `EngineRefused`.

        As root this skips `podman info`, which can take a second.
        """
        # These values apply to a Podman that runs as root.
        is_rootless = False
        controllers = kernel_controllers()
        if os.geteuid() != 0 and (info := await engine.info()).is_rootless:
            # Rootless Podman can enforce limits only with cgroup v2 controllers that systemd has delegated to its user.
            has_delegated_cgroups = (info.cgroups, info.manager) == ("v2", "systemd")
            is_rootless = True
            controllers = list(info.controllers if has_delegated_cgroups else ())
        if missing := sorted({"memory", "pids"} - set(controllers)):
            log.warning("podman.default_limits_missing", controllers=missing, hint="see docs/guides/hardening.md")

        memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        _soft_limit, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        return cls(is_rootless, DefaultLimits.for_host(memory_bytes, controllers, open_files_max, _processes_max()))


def _processes_max() -> int:
    """Return the highest usable nproc limit. Podman lowers its own to `kernel.pid_max` or 2 ** 20."""
    _soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NPROC)
    limits = hard_limit, int(PID_MAX.read_text()), 1 << 20
    return min(limit for limit in limits if limit != resource.RLIM_INFINITY)
