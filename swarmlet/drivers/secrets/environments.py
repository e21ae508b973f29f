"""A service's `environment` as the log holds it: the names in clear, the values encrypted (`security.state_keys`).

Rules:
- An environment that the service has, or had, is stored as it was then: the same file changes nothing.
- Sealing or opening a template that is already stored keeps its revision, so no task is replaced.
- A node gets the environments of its own tasks, and keeps them in memory while it has these tasks. So it can make
  a container again while no voter answers. To restart a container it needs nothing.
"""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping

import structlog
from msgspec import msgpack

from swarmlet.drivers.raft.consensus import Consensus
from swarmlet.drivers.waiting import Signal, listening
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId, service_id
from swarmlet.model.objects import SERVICES, Task
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.bonds import with_same_revision
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.runtime.interface import HostLacks
from swarmlet.security import state_keys
from swarmlet.security.vault import NoDataKey, SecretLost, Vault

SEALED = "(sealed)"
ATTEMPTS_MAX = 5
REST_S, RETRY_S = 0.5, 5.0

log = structlog.get_logger()


async def key_to_write_with(consensus: Consensus, vault: Vault) -> StateKey | None:
    """None where the cluster encrypts nothing. Raises `NoDataKey`, and what `Consensus.submit` does."""
    if consensus.replica.state.feature_level is None:
        await consensus.barrier()  # a node that has just joined does not know yet what kind of cluster this is
    for _ in range(ATTEMPTS_MAX):
        state = consensus.replica.state
        if (key := state_keys.current_key(state, vault)) is not None or not state_keys.encrypts(state):
            return key
        await consensus.submit(state_keys.new_key(state, vault))
    raise NoDataKey


def sealed_fields(
    state: ClusterState, vault: Vault, key: StateKey, service: ServiceId, environment: Mapping[str, str]
) -> dict[str, object]:
    """Of a `TaskTemplate`. An empty variable stays so, since that is a common cause of failures."""
    text = state_keys.encrypt(state, vault, key, SERVICES + service, msgpack.encode(environment, order="sorted"))
    names = {name: SEALED if value else "" for name, value in environment.items()}
    return {"environment": names, "sealed_environment": b64encode(text).decode()}


def environment_of(state: ClusterState, vault: Vault, service: ServiceId, template: TaskTemplate) -> dict[str, str]:
    """Raises `NoDataKey`, `SecretLost`."""
    if not template.sealed_environment:
        return template.environment
    opened = state_keys.decrypt(state, vault, SERVICES + service, b64decode(template.sealed_environment))
    return template.environment | msgpack.decode(opened, type=dict[str, str])


def opened_spec(state: ClusterState, vault: Vault, service: ServiceId, spec: ServiceSpec) -> ServiceSpec:
    """To be shown, and never to be stored. Where this node can't open them, the values stay `SEALED`."""
    if not spec.template.sealed_environment or (found := _readable(state, vault, service, spec.template)) is None:
        return spec
    template = with_same_revision(spec.template, {"environment": found, "sealed_environment": ""})
    return spec.model_copy(update={"template": template})


def sealed_environments(state: ClusterState, vault: Vault, key: StateKey | None, stack: StackSpec) -> StackSpec:
    """For a deploy. Without a key, as in a dry run, new environments stay in clear."""

    def fields(service: ServiceId, wanted: dict[str, str]) -> dict[str, object]:
        known = [state.services[service].value.spec.template] if service in state.services else []
        known += [each.value.spec.template for _, each in sorted(state.history.get(service, {}).items(), reverse=True)]
        for each in known:
            if _readable(state, vault, service, each) == wanted:
                return {"environment": each.environment, "sealed_environment": each.sealed_environment}
        return sealed_fields(state, vault, key, service, wanted) if key else {}

    services = dict(stack.services)
    for name, spec in stack.services.items():
        if spec.template.environment:
            sealed = fields(service_id(StackName(stack.name), name), spec.template.environment)
            services[name] = spec.model_copy(update={"template": spec.template.model_copy(update=sealed)})
    return stack.model_copy(update={"services": services})


def _readable(state: ClusterState, vault: Vault, service: ServiceId, template: TaskTemplate) -> dict[str, str] | None:
    try:
        return environment_of(state, vault, service, template)
    except (NoDataKey, SecretLost):
        return None


class EnvironmentDelivery:
    def __init__(self, fetch: Callable[[TaskId], Awaitable[dict[str, str]]]) -> None:
        self._fetch = fetch
        self._opened: dict[str, dict[str, str]] = {}
        """By their sealed texts."""

    async def provide(self, task: Task) -> Mapping[str, str]:
        """Raises `HostLacks`."""
        if not (text := task.template.sealed_environment):
            return task.template.environment
        if text not in self._opened:
            try:
                self._opened[text] = await self._fetch(task.id)
            except SwarmletError as error:
                raise HostLacks(f"its environment ({error})") from None
        return self._opened[text]

    async def run(self, node: NodeId, state: Callable[[], ClusterState], changed: Signal) -> None:
        """Also fetches those of tasks that ran before this agent did, or before they were sealed."""
        with listening(changed) as woken:
            while True:
                woken.clear()
                tasks = {each.template.sealed_environment: each for each in state().tasks_on(node) if each.may_start}
                self._opened = {text: each for text, each in self._opened.items() if text in tasks}
                pause_s = REST_S
                for task in tasks.values():
                    try:
                        await self.provide(task)
                    except HostLacks as error:
                        log.debug("environment_not_fetched", task=task.id, problem=str(error))
                        pause_s = RETRY_S
                        woken.set()
                await asyncio.sleep(pause_s)
                await woken.wait()
