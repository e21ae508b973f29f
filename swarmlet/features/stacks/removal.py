"""Remove a stack, with or without its volumes, and state what that loses."""

import time
from collections.abc import Iterator, Sequence

from aiohttp import web

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.call import Call, DryRunEnded
from swarmlet.api.container_losses import measure_containers
from swarmlet.api.problems import NotFound
from swarmlet.api.schema.stacks import StackRemovalReply
from swarmlet.features.stacks.endpoints import StackRemovalQuery
from swarmlet.features.volumes.core.requests import build_delete
from swarmlet.features.volumes.losses import is_disposable
from swarmlet.features.volumes.measurements import Measurements
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.git import GIT_KEYS, GIT_SOURCES
from swarmlet.model.ids import StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volume_claims import users_of
from swarmlet.model.volumes import MANAGED_CLASSES, Volume
from swarmlet.network.routing.opened_routes import list_protection_losses
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.encryption.sources import load_current_source
from swarmlet.workloads.encryption.variables import build_names_record, list_variable_losses, list_variable_names

STOP_WAIT_S = 540.0
"""How long a removal waits to delete the volumes. The client gives up on a response after ten minutes."""


class StackRemoval:
    """One request to remove a stack."""

    def __init__(self, call: Call[None, StackRemovalQuery]) -> None:
        self._call = call
        self._stack = StackName(call.path["stack"])
        self._measurements = Measurements(call.agent)
        self._deleted_volumes = list[Volume]()
        self._container_losses = list[Loss]()

    async def run(self) -> StackRemovalReply:
        """Remove the stack, and then the volumes that were asked for."""
        call = self._call
        stack = self._stack
        await call.catch_up()
        await self._measurements.take(self._select_volumes(call.state))
        self._container_losses = await self._measure_containers()
        try:
            await call.commit(self._build)
        except DryRunEnded as ended:
            # The simulated transaction is only the first step, after which the volumes still exist.
            deleted_names = {volume.name for volume in self._deleted_volumes}
            for view in ended.plan.volumes:
                if view.name in deleted_names:
                    view.action = "remove"
            raise

        # The leader deletes a clone's volumes.
        is_clone = call.state.is_copy(stack)
        operations = [] if is_clone else await self._delete_volumes()
        kept_volumes = [] if is_clone else sorted(volume.name for volume in call.state.volumes_of_stack(stack))
        return StackRemovalReply(
            revision=call.revision,
            kept_volumes=kept_volumes,
            keeps_variables=bool(kept_volumes) and self._has_secrets(call.state),
            volume_operations=operations,
        )

    async def _measure_containers(self) -> list[Loss]:
        """Return the files in the stack's containers. Most need no force, since their nodes save them."""
        state = self._call.state
        if state.is_copy(self._stack):
            return []
        tasks: list[Task] = []
        for service in list_services(state, self._stack):
            tasks += (stored.value for stored in state.tasks_of(service.id))
        containers = await measure_containers(self._call.agent, tasks)
        return [container.describe_loss("removed", is_only_copy=container.needs_consent) for container in containers]

    def _build(self, state: ClusterState) -> Transaction:
        call = self._call
        stack = self._stack
        self._deleted_volumes = self._select_volumes(state)
        if self._deleted_volumes and stack not in state.stacks and not state.is_copy(stack):
            raise NotFound(
                f"the stack {stack} is not deployed: delete its volumes with 'swarmlet volume prune {stack}'"
            )
        removal = build_stack_removal(state, stack)
        call.declare_losses([*self._list_losses(state), *list_protection_losses(state, state.after(removal))])
        entry = build_activity(call.now(), stack, f"{call.principal.name} removed {stack}", kind=ActivityKind.ROLLOUT)
        if not state.is_copy(stack) and len(state.volumes_of_stack(stack)) > len(self._deleted_volumes):
            # The next deploy gets this data, and so must not get a default in place of its password.
            source = load_current_source(state, call.agent.vault, stack)
            removal = removal.merge(build_names_record(state, stack, source.supplied_names))
        return removal.merge(entry)

    def _select_volumes(self, state: ClusterState) -> list[Volume]:
        """Return the volumes that go with the stack. Those that another stack uses never do."""
        is_clone = state.is_copy(self._stack)
        selected = []
        for volume in state.volumes_of_stack(self._stack):
            is_shared = any(service.stack != self._stack for service in users_of(state, volume).services)
            is_requested = self._call.query.volumes and not volume.is_external
            if (is_clone or is_requested) and volume.volume_class in MANAGED_CLASSES and not is_shared:
                selected.append(volume)
        return sorted(selected, key=lambda volume: volume.name)

    def _list_losses(self, state: ClusterState) -> Iterator[Loss]:
        stack = self._stack
        kept_volumes = []
        if not state.is_copy(stack):
            kept_volumes = [volume for volume in state.volumes_of_stack(stack) if volume not in self._deleted_volumes]
        yield _describe_stack_loss(state, stack, kept_volumes)
        yield from self._container_losses
        yield from self._measurements.list_losses(self._deleted_volumes)
        if kept_volumes:
            return

        # The variables and keys last as long as the volumes.
        deletions = dict.fromkeys(list_variable_names(state, stack))
        for loss in list_variable_losses(state, self._call.agent.vault, stack, deletions):
            yield loss.model_copy(update={"is_only_copy": loss.is_only_copy and not is_disposable(state, stack)})
        if stack in state.tables[GIT_KEYS].objects:
            yield describe_git_keys_loss(stack)

    async def _delete_volumes(self) -> list[str]:
        """Delete the confirmed volumes once their tasks are told to stop, and return the ids of the operations."""
        call = self._call
        if not self._deleted_volumes:
            return []
        await self._wait_for_stop()
        operation_ids = list[str]()

        def build(state: ClusterState) -> Transaction:
            if self._stack in state.stacks:
                raise web.HTTPConflict(text=f"{self._stack} was deployed again meanwhile, so its volumes are kept")
            inputs = call.agent.take_snapshot().reconcile_input
            confirmed_ids = {volume.id for volume in self._deleted_volumes}
            volumes = state.volumes_of_stack(self._stack)
            deletions = [build_delete(inputs, volume.name) for volume in volumes if volume.id in confirmed_ids]
            operation_ids[:] = [deletion.operation.id for deletion in deletions]
            steps = [deletion.transaction for deletion in deletions]
            if len(deletions) == len(volumes) and (self._has_declared_secrets() or not self._has_secrets(state)):
                steps += self._list_secret_deletions(state)
            return merge_all(steps, f"remove {self._stack} with its volumes")

        await call.commit(build)
        return operation_ids

    def _has_secrets(self, state: ClusterState) -> bool:
        return bool(list_variable_names(state, self._stack)) or self._stack in state.tables[GIT_KEYS].objects

    def _has_declared_secrets(self) -> bool:
        return any(loss.kind in (LossKind.VARIABLE, LossKind.KEY) for loss in self._call.get_declared_losses())

    async def _wait_for_stop(self) -> None:
        call = self._call
        deadline = time.monotonic() + STOP_WAIT_S
        with subscribe_to_signals(call.agent.consensus.replica.changed) as changed:
            while time.monotonic() < deadline:
                changed.clear()
                is_busy = any(_is_busy(call.state, volume.name) for volume in self._deleted_volumes)
                if self._stack in call.state.stacks or not is_busy:
                    return
                await wait_for_event(changed, deadline - time.monotonic())
        cause = f"{self._stack} is removed, but its volumes are kept because they are still in use."
        raise web.HTTPConflict(text=f"{cause} Delete them later with 'swarmlet volume prune {self._stack}'.")

    def _list_secret_deletions(self, state: ClusterState) -> list[Transaction]:
        """Return the transactions that delete the stack's stored variables and Git keys."""
        records = (
            state.tables[STACK_VARIABLES].objects.get(self._stack),
            state.tables[GIT_KEYS].objects.get(self._stack),
        )
        return [stored.build_delete() for stored in records if stored is not None]


def _is_busy(state: ClusterState, name: str) -> bool:
    """Return whether a volume has an operation, such as a backup's snapshot, or a task that was not told to stop."""
    stored = state.volumes.get(name)
    if stored is None:
        return False
    has_task = any(task.may_start for task in users_of(state, stored.value).tasks)
    return has_task or state.operation_of(stored.value) is not None


def describe_git_keys_loss(stack: str) -> Loss:
    """Return the loss of the keys that the cluster has generated for a stack's repository."""
    text = f"The deploy key and the age key of {stack} are deleted. Files that only that key opens become unreadable."
    return Loss(kind=LossKind.KEY, subject=f"the Git keys of {stack}", text=text, is_only_copy=True)


def _describe_stack_loss(state: ClusterState, stack: StackName, kept_volumes: Sequence[Volume]) -> Loss:
    """Describe the removal of the stack itself, and what it leaves for a later stack of the same name."""
    sentences = [f"Stack {stack} is removed with its containers, its history and its Compose source."]
    if stack in state.tables[GIT_SOURCES].objects:
        sentences.append("It no longer follows its repository, and the previews of its pull requests are deleted.")
    if kept_volumes:
        kept = f"its volumes {format_name_list(sorted(volume.name for volume in kept_volumes))}"
        if variables := list_variable_names(state, stack):
            kept += f", and its stored variables {format_name_list(variables)}"
        sentences.append(f"A new stack of this name inherits {kept}.")
    return Loss(kind=LossKind.STACK, subject=stack, text=" ".join(sentences))
