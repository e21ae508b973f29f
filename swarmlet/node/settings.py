"""The node loop's parameters, each with its reason. All times are seconds."""

from msgspec import Struct

from swarmlet._util.backoff import Backoff

MESSAGE_CHARS_MAX = 400
"""A status travels in one gossip datagram; an engine's error page does not fit there and nobody reads it whole."""


class NodeSettings(Struct, frozen=True):
    restart: Backoff = Backoff(first_s=0.1, longest_s=300.0)
    """Between the end of a container and its next start: a single crash hardly shows, a crash loop costs nothing."""
    restart_jitter: float = 0.2
    """So much of the delay, more or less: tasks that fail for one cause (a lost database) don't return as one."""
    crash_loop_after: int = 4
    """Ends in a row that make a crash loop."""
    crash_loop_over_s: float = 30.0
    """A crash loop is over when the task is healthy so long after its start, or twice as long as it was before."""
    brief_run_s: float = 10.0
    """A shorter run counts towards a crash loop even with exit status 0."""
    paged_delay_s_max: float = 30.0
    """Between starts with `on_crash_loop: page`."""
    park_after: int = 10
    """Failed runs in a row, within two minutes at least, after which a task is parked: nothing mends it by itself."""
    park_unrunnable_after: int = 6
    """The same where the engine refuses the start, or the program can't be run at all (exit status 126 or 127)."""
    made_anew_after: int = 3
    """Refused starts of a container that has never run, after which another one takes its place."""
    parked: Backoff = Backoff(first_s=60.0, longest_s=1800.0)
    """Between attempts at a parked task: soon back where an engine or a disk had a bad minute, costing nothing where
    nobody mends the cause."""
    restart_reset_after_s: float = 600.0
    """After so long in good health an exit counts as the first one again."""
    image: Backoff = Backoff(first_s=1.0, longest_s=300.0)
    """Between attempts to get an image that could not be had."""
    image_lacking_after: int = 3
    """Attempts in a row, after which the node says that it can't get the image: its tasks may go where that is. A
    registry that fails for a moment moves nothing."""
    engine: Backoff = Backoff(first_s=0.5, longest_s=30.0)
    """Between attempts while the container engine does not answer or contradicts itself."""
    readiness: Backoff = Backoff(first_s=0.05, longest_s=0.25)
    """Between connection attempts to a task that has ports and no health check, until one succeeds: clients may wait
    for that."""
    readiness_timeout_s: float = 1.0
    """For one such attempt: it goes to an address on this host."""
    steady_s: float = 1.0
    """A task without ports and health check is ready when it has run for so long, once."""
    has_names: bool = False
    """Tasks reach each other at addresses of their own: the node has to know them also of those without ports."""
    drain_s: float = 1.0
    """Between the withdrawal of a task's endpoints and its stop, for the connections that it has (`proxy.drain_s`)."""
    resync_s: float = 30.0
    """The slow comparison with what the engine really has: catches whatever an event stream may have lost."""
    orphan_grace_s: float = 10.0
    """Grace for a container whose task object is unknown: Compose's default."""
    exit_doubt_s: float = 2.0
    """An exit told within so long after a start may be a late word about the run before: looked into first."""
    image_timeout_s: float = 900.0
    """One pull: the largest images over a slow line."""
    call_timeout_s: float = 300.0
    """One create or start, including its wait for a free worker when hundreds arrive at once."""
    query_timeout_s: float = 30.0
    """One listing or removal; also added to the grace period when stopping, and to a command probe's own timeout."""
