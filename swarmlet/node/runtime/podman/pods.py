"""The engine's own pods: containers that share one network.

Rules:
- A pod is made when its first container is, and removed after its last one. It shares the network alone; what holds
  that is a container of the engine's (of its own `catatonit`, no image is fetched), started with whichever comes first.
- Making a container in a pod and removing the pod exclude each other, pod by pod.
- A pod's labels are not those of containers: the engine hands them on to its own container, which is none of ours.
- What an agent that was killed in between left empty is removed by the next one.
- The end of the container that holds the network is the end of all members: they would go on and answer nobody, and
  those that were started again later would be in another network than the rest.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import structlog

from swarmlet.model.ids import NodeId
from swarmlet.node.runtime.interface import ContainerId, ContainerRuntimeError, ContainerState, NoSuchContainer
from swarmlet.node.runtime.podman.answers import ContainerRun, Pod
from swarmlet.node.runtime.podman.container_spec import on_bridge
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.ledger import Observation, state_of
from swarmlet.node.runtime.processes import is_process_of

POD_CLUSTER_LABEL = "io.swarmlet.pod.cluster"
POD_NODE_LABEL = "io.swarmlet.pod.node"

log = structlog.get_logger()


class Pods:
    def __init__(self, engine: Engine, cluster: str, node_id: NodeId) -> None:
        self._engine = engine
        self._cluster = cluster
        self._node_id = node_id
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._swept = False
        self._infra: dict[str, str] = {}
        """The engine's own container of each pod that was seen with running members, by the pod's id."""

    @asynccontextmanager
    async def present(self, pod: str, network: str, own: Mapping[str, Any]) -> AsyncIterator[str]:
        """The pod's name in the engine, where it stays for the length of the block. Raises `EngineRefused`.

        `network`, and `own`, what else is said of the network of its containers: where it has to be made.
        """
        name = f"{pod}-{self._node_id}"  # several nodes may use one engine
        async with self._lock(name):
            if not await self._engine.has_pod(name):
                await self._engine.create_pod({**self._payload(name, network), **own})
            try:
                yield name
            except EngineRefused:
                await self._drop_if_empty(name)
                raise

    @asynccontextmanager
    async def passer_by(self, network: str) -> AsyncIterator[None]:
        """An empty pod on a network, for the length of the block. Raises `EngineRefused`."""
        name = f"swarmlet-pod-for-rules-{self._node_id}"
        async with self._lock(name):
            await self._engine.create_pod(self._payload(name, network))
            try:
                await self._engine.start_pod(name)
                yield
            finally:
                await self._engine.remove_pod(name, force=True)

    async def left(self, pod_id: str) -> None:
        """A container of it was removed: was it the last? One that can't be removed now is swept up later."""
        try:
            found = await self._inspect(pod_id)
            if found is not None and found.name.endswith(f"-{self._node_id}"):
                async with self._lock(found.name):
                    await self._drop_if_empty(found.name)
        except ContainerRuntimeError as refused:
            self._swept = False
            log.info("empty_pod_left", pod=pod_id, reason=str(refused))

    async def sweep(self) -> None:
        """Pods without a container of theirs, once, and again after one was left.

        One that can't be removed holds nothing up; it is tried again.
        """
        if self._swept:
            return
        labels = [f"{POD_CLUSTER_LABEL}={self._cluster}", f"{POD_NODE_LABEL}={self._node_id}"]
        try:
            for pod in await self._engine.list_pods(labels):
                async with self._lock(pod.name):
                    await self._drop_if_empty(pod.name)
        except EngineRefused as refused:
            log.warning("empty_pods_left", reason=str(refused))
        else:
            self._swept = True

    async def severed(self, members: Sequence[Observation]) -> list[Observation]:
        """Of running containers those whose pod's network is gone, or is another one by now. Raises `EngineRefused`."""
        found: list[Observation] = []
        for pod in {member.pod for member in members}:
            its = [member for member in members if member.pod == pod]
            if (found_holder := await self._holder(pod)) is not None:
                infra, holder = found_holder
                found += [each for each in its if await asyncio.to_thread(_is_severed, each, infra, holder)]
        return found

    async def _holder(self, pod_id: str) -> tuple[str, ContainerRun] | None:
        """The container that holds its network, by its id, and how that is."""
        if (infra := self._infra.get(pod_id)) is None:
            pod = await self._inspect(pod_id)
            if pod is None or not pod.infra:
                return None
            infra = self._infra[pod_id] = pod.infra
        try:
            return infra, (await self._engine.inspect_container(infra)).state
        except NoSuchContainer:
            return None

    async def _drop_if_empty(self, name: str) -> None:
        found = await self._inspect(name)
        if found is None:
            return
        if all(member.id == found.infra for member in found.containers):
            try:
                await self._engine.remove_pod(name)
                self._infra.pop(found.id, None)
            except EngineRefused as refused:
                if not _is_gone(refused):
                    raise

    async def _inspect(self, pod: str) -> Pod | None:
        try:
            return await self._engine.inspect_pod(pod)
        except EngineRefused as refused:
            if _is_gone(refused):
                return None
            raise

    def _payload(self, name: str, network: str) -> dict[str, Any]:
        return {
            "name": name,
            "labels": {POD_CLUSTER_LABEL: self._cluster, POD_NODE_LABEL: self._node_id},
            "shared_namespaces": ["net"],
            **on_bridge(network),
        }

    def _lock(self, name: str) -> asyncio.Lock:
        lock = self._locks.get(name)
        if lock is None:
            lock = self._locks[name] = asyncio.Lock()
        return lock


def _is_severed(member: Observation, infra: str, holder: ContainerRun) -> bool:
    """The kernel tells which network each is in. Blocks.

    Where their processes can't be seen, a member that is older than what holds the network was left in another one.
    """
    if state_of(holder.status) is not ContainerState.RUNNING:
        return True
    ours, theirs = _network_of(member.id, member.pid), _network_of(ContainerId(infra), holder.pid)
    if ours and theirs:
        return ours != theirs
    return (member.started_at or 0.0) < (holder.started_at or 0.0)


def _network_of(container_id: ContainerId, pid: int) -> str:
    """Empty where that can't be known, or is over."""
    try:
        return str(Path(f"/proc/{pid}/ns/net").readlink()) if is_process_of(container_id, pid) else ""
    except OSError:
        return ""


def _is_gone(refused: EngineRefused) -> bool:
    """One that goes while it is looked at is told with another status."""
    return refused.status == 404 or "no such pod" in str(refused)
