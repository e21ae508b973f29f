"""Take the periodic snapshots ("points in time") of stacks whose volumes are all on btrfs.

None of it is recorded in the cluster state, so it goes on without a leader, and adds nothing to the Raft log. A point
is only crash-consistent: flushing the databases every minute would cost too much.

A point and a snapshot operation never wait for each other in a circle. A node refuses a point once it knows of the
operation, and a point that it has begun earlier ends before the operation's preparation, which waits for no other node.
"""

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from math import inf

import structlog

from swarmlet._util.channel import Channel
from swarmlet._util.waiting import wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import TAKE_POINT, SetRequest
from swarmlet.features.volumes.core.points import PointPlan, can_take_point, list_points, plan_points
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.storage.barrier import Barrier
from swarmlet.features.volumes.storage.copies import Copy
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.snapshot_names import UNFINISHED_POINT_NAME
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import CopyRole, Volume, VolumeClass, VolumeOptions

ROUND_S = 2.0
RETRY_S = 15.0
STAGE_TIMEOUT_S = 30.0
"""How long a node waits for the others at a stage of a point. They copy nothing, and only sync their disks."""

log = structlog.get_logger()


class PointTaker:
    """Coordinates the points of the stacks whose first node this is, and takes part in those of other stacks."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, copies: LocalCopies, sets: SnapshotSets) -> None:
        self._consensus = consensus
        self._copies = copies
        self._sets = sets
        self._plans: dict[StackName, PointPlan] = {}
        """The plans of the stacks of which this node has a btrfs volume."""
        self._planned_for: tuple[int, set[StackName]] | None = None
        """The revision of the cluster state, and the stacks, from which `_plans` was built."""
        self._errors: dict[StackName, tuple[float, str]] = {}
        """The monotonic time and the message of each stack's failure."""
        self._joined_at: dict[StackName, float] = {}
        """The monotonic time at which another node last had this one take part in a stack's point."""
        self.stacks_in_progress: set[StackName] = set()
        network.serve(TAKE_POINT, self._join_point)

    async def run(self) -> None:
        """Start the points that are due, until cancelled. A stack that waits for a node does not delay the others."""
        attempts = dict[StackName, asyncio.Task[None]]()
        async with asyncio.TaskGroup() as group:
            while True:
                await wait_until(lambda: self._copies.workers, self._copies.context.changed)
                attempts = {stack: attempt for stack, attempt in attempts.items() if not attempt.done()}
                for stack, plan in self._find_plans().items():
                    if stack not in attempts and self._should_begin(plan):
                        attempts[stack] = group.create_task(self._attempt(stack))
                await asyncio.sleep(ROUND_S)

    def find_retention(self, volume: Volume) -> VolumeOptions:
        """Return a volume's options with its stack's schedule, so that all nodes thin out the same points."""
        plan = self._find_plans().get(volume.stack)
        if plan is None or volume.ref not in plan.refs:
            return volume.options
        schedule = {"snapshot_interval_s": plan.interval_s, "keep_snapshots_s": plan.keep_s}
        return volume.options.model_copy(update=schedule)

    def problems(self) -> list[str]:
        """Return the reasons for which stacks lack their points in time."""
        problems = []
        for stack, plan in self._find_plans().items():
            _failed_at, message = self._errors.get(stack, (-inf, ""))
            if plain_volumes := plan.plain_volumes:
                # One node reports it: that of the first volume which asks for points.
                first = next(volume for volume in plan.volumes if volume.name not in plain_volumes)
                if first.node == self._consensus.node_id:
                    problems.append(
                        f"stack {stack} has no points in time, because btrfs does not hold "
                        f"{format_name_list(plain_volumes)}: add 'btrfs: true' there, or 'snapshot: false'"
                    )
            elif message and plan.nodes[0] == self._consensus.node_id:
                problems.append(message)
        return problems

    def _find_plans(self) -> dict[StackName, PointPlan]:
        state = self._consensus.replica.state
        stacks = set[StackName]()
        for worker in self._copies.workers.values():
            volume = worker.assignment.volume
            if volume and volume.volume_class is VolumeClass.BTRFS:
                stacks.add(volume.stack)

        if self._planned_for != (state.revision, stacks):
            self._planned_for = state.revision, stacks
            usage = VolumeUsage(state) if stacks else None
            plans = [plan_points(state, stack, usage) for stack in stacks]
            self._plans = {plan.stack: plan for plan in plans if plan}
            for stack in (self._errors.keys() | self._joined_at.keys()) - self._plans.keys():
                self._errors.pop(stack, None)
                self._joined_at.pop(stack, None)
        return self._plans

    def _should_begin(self, plan: PointPlan) -> bool:
        """Return whether this node coordinates a stack's points, and the workers' view of the disk has one due."""
        failed_at, _message = self._errors.get(plan.stack, (-inf, ""))
        if plan.nodes[0] != self._consensus.node_id or plan.plain_volumes or time.monotonic() - failed_at < RETRY_S:
            return False
        copies = []
        for volume in self._list_local_volumes(plan):
            worker = self._copies.workers.get(volume.id)
            if worker is None or worker.report is None or worker.report.role is not CopyRole.PRIMARY:
                return False
            copies.append(worker.copy)
        return _is_due(plan, copies)

    async def _attempt(self, stack: StackName) -> None:
        """Coordinate a point, and record its failure.

        The first failure in a row is not shown as a problem, because a task that is just starting can cause one.
        """
        try:
            await self._coordinate_point(stack)
        except SwarmletError as error:
            log.info("point_failed", stack=stack, error=str(error))
            message = f"stack {stack} gets no points in time: {error}" if stack in self._errors else ""
            self._errors[stack] = time.monotonic(), message
        else:
            self._errors.pop(stack, None)

    async def _coordinate_point(self, stack: StackName) -> None:
        plan = self._find_plans().get(stack)
        if plan is None or not can_take_point(self._consensus.replica.state, plan):
            return
        # Read the disk again, because the workers may not have seen the last point yet.
        store = self._copies.context.store
        copies = [await store.find_copy(volume.id) for volume in self._list_local_volumes(plan)]
        # The plan differs if an operation has begun meanwhile.
        if not _is_due(plan, copies) or plan != self._find_plans().get(stack):
            return
        request = SetRequest(name=stack, volumes=plan.refs)
        capture = partial(self._take_part, plan)
        await self._sets.coordinate(plan.nodes[1:], TAKE_POINT, request, capture, STAGE_TIMEOUT_S)

    async def _join_point(self, caller: NodeId, request: SetRequest, channel: Channel) -> None:
        """Take part in a point, if this node's own state has the same plan and makes the caller its coordinator."""
        stack = StackName(request.name)
        plan = self._find_plans().get(stack)
        is_expected = plan is not None and plan.refs == request.volumes and plan.nodes[0] == caller
        if plan is None or not is_expected or self._consensus.node_id not in plan.nodes[1:]:
            raise TransferFailed("its state does not have these volumes in a point of the caller")
        if not can_take_point(self._consensus.replica.state, plan):
            raise TransferFailed("the stack's volumes are busy")
        # A compromised coordinator must not be able to keep this node's writers frozen.
        is_early = time.monotonic() - self._joined_at.get(stack, -inf) < min(plan.interval_s, RETRY_S) / 2
        if is_early or stack in self.stacks_in_progress:
            raise TransferFailed("it has just taken part in a point of the stack")

        self._joined_at[stack] = time.monotonic()
        await channel.accept()
        await self._sets.follow(caller, channel, partial(self._take_part, plan), STAGE_TIMEOUT_S)

    async def _take_part(self, plan: PointPlan, barrier: Barrier | None) -> None:
        volumes = self._list_local_volumes(plan)
        self.stacks_in_progress.add(plan.stack)
        try:
            request = SnapshotRequest(UNFINISHED_POINT_NAME, barrier=barrier)
            await self._sets.take_part([volume.ref for volume in volumes], request)
        finally:
            self.stacks_in_progress.discard(plan.stack)
            for volume in volumes:
                self._copies.refresh(volume.id)
        self._copies.context.counters["points_taken"] += 1

    def _list_local_volumes(self, plan: PointPlan) -> list[Volume]:
        return [volume for volume in plan.volumes if volume.node == self._consensus.node_id]


def _is_due(plan: PointPlan, copies: Sequence[Copy | None]) -> bool:
    # Host clock: this node's disk records the times of its snapshots.
    now = time.time()
    return any(plan.is_due(list_points(copy.snapshots), now) for copy in copies if copy)
