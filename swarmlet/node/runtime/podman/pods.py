"""Manage Podman pods: groups of containers that share a network namespace.

- A pod is created with its first container and removed after its last. Only the network is shared. It is held by
  Podman's infra container (`catatonit`, no image pull), which starts with the first member.
- A lock per pod makes adding a container and removing the pod mutually exclusive.
- Pods use different labels from containers, because Podman copies them to the infra container, which is not a task.
- Empty pods left by a killed agent are removed by the next one.
- If the infra container dies, all members are killed. Otherwise they would be unreachable, and restarted members would
  be in a different namespace from the rest.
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
from swarmlet.node.runtime.podman.container_spec import bridge_settings
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.responses import ContainerRunState, Pod
from swarmlet.node.runtime.podman.state_cache import ContainerObservation, parse_container_state
from swarmlet.node.runtime.processes import is_container_process

POD_CLUSTER_LABEL = "io.swarmlet.pod.cluster"
POD_NODE_LABEL = "io.swarmlet.pod.node"

log = structlog.get_logger()


class PodManager:
    """Manager that creates and removes this node's pods on demand."""

    def __init__(self, engine: PodmanEngine, cluster: str, node_id: NodeId) -> None:
        self._engine = engine
        self._cluster = cluster
        self._node_id = node_id
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._may_have_empty_pods = True
        self._infra_id_by_pod: dict[str, str] = {}
        """Infra container id by pod id, for pods seen with running members."""

    @asynccontextmanager
    async def ensure_pod(self, pod: str, network: str, extra_settings: Mapping[str, Any]) -> AsyncIterator[str]:
        """Ensure that a pod exists for the duration of the block, and yield its engine name.

        `network` and `extra_settings` apply if the pod has to be created. Raises `EngineRefused`.
        """
        name = f"{pod}-{self._node_id}"  # several nodes may share one engine
        async with self._lock(name):
            if not await self._engine.has_pod(name):
                await self._engine.create_pod({**self._pod_payload(name, network), **extra_settings})
            try:
                yield name
            except EngineRefused:
                # Podman refused to add the caller's container, so do not leave a pod without members behind.
                await self._remove_if_empty(name)
                raise

    @asynccontextmanager
    async def temporary_pod(self, network: str) -> AsyncIterator[None]:
        """Run an empty pod on a network during the block, so that Podman sets up the network's firewall rules.

        Raises `EngineRefused`.
        """
        name = f"swarmlet-pod-for-rules-{self._node_id}"
        async with self._lock(name):
            await self._engine.create_pod(self._pod_payload(name, network))
            try:
                await self._engine.start_pod(name)
                yield
            finally:
                await self._engine.remove_pod(name, force=True)

    async def on_container_removed(self, pod_id: str) -> None:
        """Remove a pod if its last container has been removed. After a failure, `remove_empty_pods` retries."""
        try:
            pod = await self._inspect(pod_id)
            if pod is not None and pod.name.endswith(f"-{self._node_id}"):  # several nodes may share one engine
                async with self._lock(pod.name):
                    await self._remove_if_empty(pod.name)
        except ContainerRuntimeError as refused:
            self._may_have_empty_pods = True
            log.info("empty_pod_removal_failed", pod=pod_id, reason=str(refused))

    async def remove_empty_pods(self) -> None:
        """Remove empty pods, once at startup and again after a failed removal.

        A refused removal is logged and retried on the next call.
        """
        if not self._may_have_empty_pods:
            return
        labels = [f"{POD_CLUSTER_LABEL}={self._cluster}", f"{POD_NODE_LABEL}={self._node_id}"]
        try:
            for pod in await self._engine.list_pods(labels):
                async with self._lock(pod.name):
                    await self._remove_if_empty(pod.name)
        except EngineRefused as refused:
            log.warning("empty_pod_cleanup_failed", reason=str(refused))
        else:
            self._may_have_empty_pods = False

    async def find_disconnected_members(self, members: Sequence[ContainerObservation]) -> list[ContainerObservation]:
        """Return the running members whose pod network namespace is gone or was replaced. Raises `EngineRefused`."""
        disconnected: list[ContainerObservation] = []
        for pod in {member.pod for member in members}:
            pod_members = [member for member in members if member.pod == pod]
            infra_and_state = await self._inspect_infra(pod)
            if infra_and_state is None:
                continue
            infra_id, infra_state = infra_and_state
            for member in pod_members:
                if await asyncio.to_thread(_is_disconnected, member, infra_id, infra_state):
                    disconnected.append(member)
        return disconnected

    async def _inspect_infra(self, pod_id: str) -> tuple[str, ContainerRunState] | None:
        """Return the id and state of the infra container, which holds a pod's network. None if either is gone."""
        if (infra_id := self._infra_id_by_pod.get(pod_id)) is None:
            pod = await self._inspect(pod_id)
            if pod is None or not pod.infra:
                return None
            infra_id = pod.infra
            self._infra_id_by_pod[pod_id] = infra_id
        try:
            return infra_id, (await self._engine.inspect_container(infra_id)).state
        except NoSuchContainer:
            return None

    async def _remove_if_empty(self, name: str) -> None:
        """Remove a pod that has no container other than its infra container. The caller must hold the pod's lock."""
        pod = await self._inspect(name)
        if pod is None:
            return
        if all(member.id == pod.infra for member in pod.containers):
            try:
                await self._engine.remove_pod(name)
                self._infra_id_by_pod.pop(pod.id, None)
            except EngineRefused as refused:
                if not _is_gone(refused):
                    raise

    async def _inspect(self, pod: str) -> Pod | None:
        """Inspect a pod, or return None if it does not exist."""
        try:
            return await self._engine.inspect_pod(pod)
        except EngineRefused as refused:
            if _is_gone(refused):
                return None
            raise

    def _pod_payload(self, name: str, network: str) -> dict[str, Any]:
        return {
            "name": name,
            "labels": {POD_CLUSTER_LABEL: self._cluster, POD_NODE_LABEL: self._node_id},
            "shared_namespaces": ["net"],
            **bridge_settings(network),
        }

    def _lock(self, name: str) -> asyncio.Lock:
        lock = self._locks.get(name)
        if lock is None:
            lock = asyncio.Lock()
            self._locks[name] = lock
        return lock


def _is_disconnected(member: ContainerObservation, infra_id: str, infra_state: ContainerRunState) -> bool:
    """Return whether a member has lost its infra container's network namespace. Blocks.

    If the processes are not visible, a member that is older than the infra container counts as disconnected.
    """
    if parse_container_state(infra_state.status) is not ContainerState.RUNNING:
        return True
    member_namespace = _network_namespace_id(member.id, member.pid)
    infra_namespace = _network_namespace_id(ContainerId(infra_id), infra_state.pid)
    if member_namespace and infra_namespace:
        return member_namespace != infra_namespace
    # The namespaces cannot be read. An infra container that started after the member has created a new one.
    return (member.started_at or 0.0) < (infra_state.started_at or 0.0)


def _network_namespace_id(container_id: ContainerId, pid: int) -> str:
    """Return a container's network namespace id, or "" if it is unknown or has exited."""
    try:
        return str(Path(f"/proc/{pid}/ns/net").readlink()) if is_container_process(container_id, pid) else ""
    except OSError:
        return ""


def _is_gone(refused: EngineRefused) -> bool:
    """Return whether the error means that the pod is gone. A pod removed during the request does not give a 404."""
    return refused.status == 404 or "no such pod" in str(refused)
