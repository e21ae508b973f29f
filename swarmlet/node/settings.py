"""Tuning parameters of the node's reconcile loop. All times are in seconds."""

from msgspec import Struct

from swarmlet._util.backoff import Backoff

MESSAGE_CHARS_MAX = 400
"""Limit on a status message, since a status must fit in one gossip datagram."""


class NodeSettings(Struct, frozen=True):
    """Timeouts, backoffs and thresholds for running tasks on a node."""

    restart: Backoff = Backoff(initial_s=0.1, max_s=300.0)
    """Delay between a container's exit and its restart: short after one crash, long in a crash loop."""
    restart_jitter: float = 0.2
    """Relative jitter, so that tasks that failed for the same cause do not restart together."""
    crash_loop_after: int = 4
    """Consecutive exits that count as a crash loop."""
    crash_loop_over_s: float = 30.0
    """A crash loop ends if the task is healthy this long after a restart.

    If the previous run was healthy for more than half this time, the wait is twice as long as that run was healthy.
    """
    brief_run_s: float = 10.0
    """A run that was healthy for less than this counts towards a crash loop, even if its exit code is 0."""
    paged_delay_s_max: float = 30.0
    """Maximum restart delay with `on_crash_loop: page`, which raises an alert instead of parking the task."""
    park_after: int = 10
    """Consecutive failed runs (at least two minutes' worth) after which a task is parked: retried only rarely."""
    park_unrunnable_after: int = 6
    """Like `park_after`, for starts that the engine refuses and programs that cannot be executed (code 126 or 127)."""
    recreate_after_refusals: int = 3
    """Refused starts after which a container that has never run is recreated."""
    parked: Backoff = Backoff(initial_s=60.0, max_s=1800.0)
    """Retry delay of a parked task: short enough to recover from a brief outage, cheap if nobody fixes it."""
    restart_reset_after_s: float = 600.0
    """Reset the failure counts after the task has been healthy this long."""
    image: Backoff = Backoff(initial_s=1.0, max_s=300.0)
    """Delay between attempts to pull an unavailable image."""
    image_lacking_after: int = 3
    """Consecutive failed pulls after which the node reports the image as unavailable.

    Its tasks may then move to a node that has it. A brief registry outage moves nothing.
    """
    damage_reported_after: int = 3
    """Failures through the engine's fault after which the node reports that it cannot run the image.

    The first two leave room to recreate the container and to pull the image again.
    """
    engine: Backoff = Backoff(initial_s=0.5, max_s=30.0)
    """Retry delay while the container engine is unresponsive or inconsistent."""
    volume: Backoff = Backoff(initial_s=0.05, max_s=5.0)
    """Delay between checks of a volume that cannot be mounted. A change of the cluster state ends the delay early."""
    readiness: Backoff = Backoff(initial_s=0.05, max_s=0.25)
    """Delay between TCP probes of a starting task without a health check. Short, since clients may be waiting."""
    readiness_timeout_s: float = 1.0
    """Timeout of one TCP probe of a starting task. It is short because the address is local."""
    steady_s: float = 1.0
    """A task without ports or a health check is ready once it has run this long."""
    has_names: bool = False
    """Whether service discovery (DNS) is on. The node then needs the IP of every task, even of one without ports."""
    drain_s: float = 1.0
    """Connection draining time between withdrawing a task's endpoints and stopping it (`proxy.drain_s`)."""
    resync_s: float = 30.0
    """Interval of the full container listing that catches lost events."""
    orphan_grace_s: float = 10.0
    """Stop grace period for a container without a task; Compose's default."""
    exit_doubt_s: float = 2.0
    """An exit event this soon after a start may belong to the previous run, so the container is inspected first."""
    image_silence_s: float = 900.0
    """How long a pull may pass without data, which includes the time that Podman takes to unpack an image."""
    call_timeout_s: float = 300.0
    """Timeout for creating or starting one container, including the time queued behind hundreds of other calls."""
    query_timeout_s: float = 30.0
    """Timeout of one listing or removal. Also added to stop grace periods and command probe timeouts."""
    shutdown_timeout_s: float = 280.0
    """The longest wait for tasks to stop at the host's shutdown. Below `TimeoutStopSec` of the agent's units."""
