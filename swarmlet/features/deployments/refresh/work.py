"""The leader's work on a refresh, until its volumes are being restored. A new leader begins again at the top."""

import asyncio
import secrets
from collections.abc import Callable, Collection

from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.table import ENGINES
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core import refreshes
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.refresh.logins import index_servers, require_ready_task, transfer_logins
from swarmlet.features.deployments.stages.overlap import may_still_write
from swarmlet.features.volumes.core.requests import build_snapshot_set
from swarmlet.model.clones import Clone, CloneStep
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action

POLL_S = 0.2
"""The end of a task is gossiped, so no commit announces it."""
STOP_TIMEOUT_S = 600.0


class RefreshFailed(SwarmletError):
    """A refresh has ended before it has changed its stack."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"the data was not replaced, so nothing has changed: {cause}")


class Refresher:
    """Prepares the clone of one refresh."""

    def __init__(self, background: Background, network: PeerNetwork) -> None:
        self._background = background
        self._agent = background.agent
        self._network = network
        self._deployment = background.deployment
        self._clone = StackName(self._deployment.refresh_clone)

    async def run(self) -> None:
        """Return once the restore has begun. Raises `SwarmletError`."""
        # The application itself must not run on the sanitized data, since it has the source's secrets.
        held_names = [service.spec.name for service in list_services(self._state, self._clone) if service.hold]
        if held_names:
            await self._stop(held_names)
        await self._wait_until(lambda: self._require_clone().step in (CloneStep.CREATED, CloneStep.FAILED))
        clone = self._require_clone()
        if clone.step is CloneStep.FAILED:
            cause = ". ".join(filter(None, (clone.error, clone.exceeded_limit)))
            raise RefreshFailed(f"{cause}. See 'swarmlet logs {self._clone}'")
        await self._background.log(LineKind.PROGRESS, "the sanitizer has succeeded")

        if not all(service.is_stopped for service in list_services(self._state, self._clone)):
            await self._transfer_logins()
            await self._stop(())
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._wait_until(self._has_clone_stopped)
        except TimeoutError:
            raise RefreshFailed("the tasks of its clone did not stop") from None
        snapshot = await self._take_snapshot()
        await self._background.commit(lambda _state, stored: refreshes.build_copying(self._inputs, stored, snapshot))

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    @property
    def _inputs(self) -> ReconcileInput:
        return self._agent.take_snapshot().reconcile_input

    async def _transfer_logins(self) -> None:
        assert self._deployment.restore is not None
        stack = self._deployment.stack
        servers = await asyncio.to_thread(index_servers, self._state.copy(), self._agent.vault, stack)
        for id_, kind in servers.items():
            written_names = list_written_volumes(self._state, self._state.services[id_].value)
            if isinstance(ENGINES[kind].logins, Absent) or written_names.isdisjoint(self._deployment.restore.volumes):
                continue
            snapshot = self._agent.take_snapshot()
            try:
                own_task = require_ready_task(snapshot, id_)
                await transfer_logins(self._network, kind, own_task, require_ready_task(snapshot, self._find_copy(id_)))
            except SwarmletError as error:
                raise RefreshFailed(f"{id_} could not keep its logins, because {error}") from error

    def _find_copy(self, service: ServiceId) -> ServiceId:
        return service_id(self._clone, self._state.services[service].value.spec.name)

    async def _stop(self, names: Collection[str]) -> None:
        """Stop services of the clone, or all of them."""

        def build(state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
            inputs = self._inputs
            return build_action(state, inputs.observed, self._clone, StackAction.STOP, names, inputs.now)

        await self._background.commit(build)

    def _has_clone_stopped(self) -> bool:
        self._require_clone()
        inputs = self._inputs
        return not any(may_still_write(inputs, self._clone, task.value) for task in inputs.state.tasks.values())

    async def _take_snapshot(self) -> str:
        """Take a snapshot of the clone's volumes, from which any node can restore them, and return its name."""
        name = f"sanitized-{secrets.token_hex(4)}"
        ids = list[str]()

        def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            copies = refreshes.match_volumes(state, stored.value).values()
            started = build_snapshot_set(self._inputs, [copy.name for copy in copies], name)
            ids[:] = [snapshot.operation.id for snapshot in started]
            return merge_all(snapshot.transaction for snapshot in started)

        await self._wait_until(
            lambda: not any(volume.operation for volume in self._state.volumes_of_stack(self._clone))
        )
        await self._background.commit(build)
        operations = self._state.volume_operations
        await self._wait_until(lambda: all(operations[id_].value.is_finished for id_ in ids))
        for id_ in ids:
            if operations[id_].value.error:
                raise RefreshFailed(operations[id_].value.error)
        return name

    def _require_clone(self) -> Clone:
        if self._clone not in self._state.stacks:
            raise RefreshFailed("its clone was removed, by a user or for lack of space. See 'swarmlet events'")
        return self._state.clones[self._clone].value

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a step that has its own deadline in the leader's controllers."""
        while not condition():  # noqa: ASYNC110 - gossip has no event
            await asyncio.sleep(POLL_S)
