"""Lease timing that guarantees that no two tasks of an exclusive service run at the same time.

The same lease fences a task whose volume another node may take over (`TaskTemplate.needs_lease`).

A node requests a lease from the leader for each such task assigned to it, at `t0` on its own clock. The leader
confirms its leadership, records `t1` on its own clock, and grants the lease. The lease is valid until `t0 + lease_s`.
`KILL_S` earlier, a guard that depends on neither the agent nor any other process kills the task. The leader considers
the task gone at `t1 + lease_s * LEADER_WAIT_FACTOR`. Since `t0` precedes `t1`, the task is dead by then, regardless of
message delays. A new leader knows no earlier grants, so it counts from the start of its leadership.

`lease_s` is part of the task's template, which never changes, so the node and every leader use the same length. A new
length takes effect by replacing the task.

Source: Gray and Cheriton, Leases (SOSP 1989), with a margin for clock drift.
"""

from collections.abc import Mapping

from msgspec import Struct, field

from swarmlet.model.ids import TaskId

LEASE_S = 30.0
"""The default and longest lease. It lets a task survive 15 s without a leader, plus the election that follows."""
LEASE_MIN_S = 8.0
"""The shortest lease. It leaves 3 s for a renewal before the task begins to stop, enough for an election on a LAN."""
KILL_S = 1.0
"""Time allowed for the guard and the kernel to kill a task. The guard polls four times a second."""
STOP_AHEAD_S = 3.5
"""A node that cannot renew a lease starts a graceful stop this long before the guard would kill the task."""
EXPIRY_GRACE_S = 2.0
"""Time between the stop signal and SIGKILL when a lease expires, regardless of the task's grace period."""
RENEWALS_PER_LEASE = 15
RENEW_TIMEOUT_S = 4.0
"""The time limit of one renewal. Within it, the request is repeated if its connection breaks or the leader changes."""
LEADER_WAIT_FACTOR = 1.1
"""The margin for clock drift: at least (1 + DRIFT_MAX) / (1 - DRIFT_MAX)."""
DRIFT_MAX = 0.047
"""Maximum tolerated clock drift rate. Quartz clocks drift less than 0.0002."""
STOPPING_SLACK_S = 30.0
"""A stopping task's lease is renewed for its grace period plus this time.

Then the leader stops waiting for its node.
"""


class ExclusiveTaskLeases(Struct, frozen=True):
    """A snapshot of the leader's lease table: the Unix time until which each leased task may still be running."""

    ends: Mapping[TaskId, float] = field(default_factory=dict)
    default_expiry: float = 0.0
    """Expiry time for tasks to which this leader has granted no lease."""

    def expiry_of(self, task: TaskId) -> float:
        """Return the Unix time at which a task's lease expires."""
        return self.ends.get(task, self.default_expiry)


NO_LEASES = ExclusiveTaskLeases()
