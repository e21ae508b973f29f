"""This node's tasks: their supervision, mounts, secrets, exec sessions, resource usage and crash records."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import structlog
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.systemd import is_shutting_down
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.from_config import (
    address_ranges,
)
from swarmlet.api.agent_context import AgentContext
from swarmlet.dataplane.host.privileges import find_data_plane_uid
from swarmlet.dataplane.service_ips.kernel import dns_server_ip
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.images.services import ImageServices
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.features.secrets.delivery import SecretDelivery
from swarmlet.features.secrets.template_delivery import DecryptedTemplateCache
from swarmlet.features.sessions.node_sessions import SESSION_RPC, NodeSessions
from swarmlet.features.tasks.facts import NodeFactsPublisher
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.component import VolumesComponent
from swarmlet.features.volumes.mounts.mounter import VolumeMounter
from swarmlet.features.volumes.mounts.provisioning import ProvisioningRpc
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.mounts.staging import HostPathStager
from swarmlet.features.volumes.task_writers import VolumeWriters
from swarmlet.model.evidence import TaskEvidence
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import HOST_PATHS_KEY, HOST_PORTS_KEY, USAGE_KEY, TaskStatus
from swarmlet.model.subnets import get_node_subnet
from swarmlet.model.task_addresses import ISOLATED_MAC_PREFIX
from swarmlet.node.config import Config
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.host_reports import HostPortsLoop, ImageCacheLoop, allocated_tcp_ports
from swarmlet.node.image_upkeep import ImagePrepuller, remove_unused_images
from swarmlet.node.last_known import describe_waiting_tasks, find_restartable_tasks, stop_for_removal
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import ENGINE_DEFAULT_NETWORK, ContainerNetwork, Runtime
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.node.runtime.secret_files import SecretFiles, secrets_tmpfs_dir
from swarmlet.node.settings import NodeSettings
from swarmlet.node.task_calls import TaskRpc
from swarmlet.node.tasks.events import Event
from swarmlet.node.tasks.private_values import redact_message
from swarmlet.node.tasks.state import LocalTaskState
from swarmlet.node.unenforced_policy import reject_isolated_service, unenforced_policy_problems
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.workloads.controllers.addresses import subnet_exhaustion_warnings
from swarmlet.workloads.controllers.scaling.autoscale import autoscale_scrape_targets
from swarmlet.workloads.controllers.scaling.scale_to_zero import is_scale_from_zero_task
from swarmlet.workloads.controllers.services.rollout import observation_window_s

LEADER_RETRY_S = 0.2
LEADER_WAIT_S = 10.0
"""How long a new agent waits for a leader before it resumes its last known tasks, which may have been replaced."""
BUNDLE_SWEEP_S = 5.0
STATUS_PROPAGATION_S = 5.0
"""The time allowed for this node's task statuses to reach the other nodes."""

log = structlog.get_logger()


class TasksComponent(AgentComponent):
    """Runs the tasks that are assigned to this node, and gossips their status."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        runtime = agent.get(Runtime)
        bundles = agent.get(ImageServices).bundles
        secrets = agent.get(SecretsComponent)
        volumes = agent.get(VolumesComponent)
        self._config = config
        self._cluster = cluster
        self.runtime = runtime
        self.ranges = ranges = address_ranges(config)
        data = cluster.data
        network = cluster.network
        membership = cluster.membership
        consensus = cluster.consensus
        has_containers = config.runtime.kind == "podman"
        files = SecretFiles(secrets_tmpfs_dir(cluster.node_id, not has_containers), not has_containers)
        self.bundles = BundleCache(data.path / "bundles", bundles)
        self._secrets = SecretDelivery(files, self.bundles, lambda: cluster.state, secrets.keys.value_keys)
        self._templates = DecryptedTemplateCache(secrets.keys.decrypt_field, secrets.texts)
        self._logs = agent.get(LogsComponent).collector
        self._logs.read_secrets = self._secrets.plaintext_secrets
        self.evidence = CrashReportService(
            data.path,
            runtime,
            network,
            membership,
            consensus,
            self._secrets,
            self._on_crash,
        )
        self._lacks_network_policy = has_containers and not ranges.virtual
        self._copies_changed = volumes.changed
        self._inherited: frozenset[TaskId] = frozenset()
        """The tasks that were assigned before this agent started."""
        stager = agent.provide(HostPathStager(lambda: cluster.state, volumes.store, has_containers=has_containers))
        self._mounter = VolumeMounter(
            config.name,
            lambda: cluster.state,
            lambda: self.loop,
            volumes.store,
            runtime,
            ProvisioningRpc(consensus, network, cluster.clocks),
            SeedMerger(lambda: cluster.state, volumes.store, bundles, secrets.keys.value_keys),
            stager,
        )
        self.loop: NodeReconciler = NodeReconciler(
            cluster.node_id,
            config.name,
            runtime,
            self._publish,
            settings=NodeSettings(has_names=bool(ranges.virtual)),
            devices=config.resources.named_devices,
            network=self._network_of,
            is_proven=lambda task: is_scale_from_zero_task(cluster.state, task),
            observation_s=lambda task: observation_window_s(
                cluster.state, task, self._config.scheduling.observation, predates_agent=task.id in self._inherited
            ),
            provide_files=self._secrets.ensure_files,
            provide_template=self._templates.decrypt_template,
            provide_probe=self._templates.decrypt_probe,
            stepped=self._on_task_step,
            before_removal=self._logs.finish,
            volumes=self._mounter,
            redact=self._redact,
        )
        volumes.copies.context.is_mounted = self.loop.may_have_mounted
        volumes.runner.writers = VolumeWriters(
            self.loop, runtime, volumes.store.freezer, self._templates.decrypt_template
        )
        self.sessions = NodeSessions(self.loop, runtime, data.path / "sessions")
        network.serve(SESSION_RPC, self.sessions.serve)
        self.facts = NodeFactsPublisher(config, membership)
        self._image_cache = ImageCacheLoop(runtime, lambda: self.loop.changes, self.facts.update_cache)
        self._prepuller = (
            ImagePrepuller(self.loop.images, NodeSettings(), self.facts.update_prepulls) if has_containers else None
        )
        self._is_current = asyncio.Event()
        self._has_resumed = False
        """Whether the last known tasks were resumed because no leader responded."""
        self._may_assign = ChangeSignal()
        self._keys = secrets.keys
        self._usage = UsageLoop(
            runtime,
            self.loop.statuses,
            lambda: autoscale_scrape_targets(cluster.node_id, cluster.state),
            lambda: len(membership.members()),
            partial(membership.publish, USAGE_KEY),
            texts=secrets.texts,
        )
        self.exclusive = ExclusiveLeases(consensus, network, self.loop, runtime, LeaseFiles(data.path / LEASES_DIR))
        self._host_ports = HostPortsLoop(
            (*range(config.address.port, config.address.port + 4), config.api.listen.port),
            lambda: allocated_tcp_ports(cluster.state, cluster.node_id, self._config.ingress.ports),
            partial(membership.publish, HOST_PORTS_KEY),
            config.proxy.listen_address,
            find_data_plane_uid(),
        )
        for service in (self.loop, self.sessions, self.bundles, self.evidence, TaskRpc(self.loop, network)):
            agent.provide(service)
        self.prerequisites: list[Callable[[bool], Awaitable[None]]] = []
        """Awaited in order before this node starts any task, and told whether a leader has confirmed its state."""

    @override
    def configure(self, config: Config) -> None:
        self._config = config
        self.loop.set_drain_time(config.proxy.drain_s)
        self.facts.update_config(config)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        await asyncio.to_thread(self.exclusive.restore_from_disk)

    @override
    def critical_loops(self) -> list[Loop]:
        # It restarts its own loops and runners, so it fails only if that containment does. Its runners fence exclusive
        # tasks and cannot be adopted by a second run, whereas a new agent adopts the containers.
        return [self.loop.run]

    @override
    def loops(self) -> list[Loop]:
        cluster = self._cluster
        changed = self._cluster.consensus.replica.changed
        return [
            self.evidence.run,
            self.exclusive.run,
            self.sessions.clean_up_previous_sessions,
            self._usage.run,
            self._image_cache.run,
            self._maintain_images,
            self._catch_up,
            self._follow_assignments,
            self._remove_stale_secrets,
            self._host_ports.run,
            partial(self._mounter.follow_copies, self._copies_changed),
            self._remove_unused_bundles,
            self._follow_rollbacks,
            self._remove_disposable_volumes,
            partial(
                self._mounter.host_paths.report_unassigned,
                lambda: cluster.state,
                changed,
                partial(cluster.membership.publish, HOST_PATHS_KEY),
            ),
            partial(self._secrets.run, changed, self.loop.send_signal),
            partial(self._templates.run, cluster.node_id, lambda: cluster.state, changed),
        ]

    @override
    async def stop(self) -> None:
        # Tasks outlive a restart of the agent, but not one of the host.
        if self.loop.local_tasks() and await is_shutting_down():
            log.info("host_shutting_down")
            await self.loop.stop_tasks_for_shutdown()
            await self.evidence.recorder.wait_for_records()

    @override
    def problems(self) -> list[str]:
        state = self._cluster.state
        node_id = self._cluster.node_id
        problems = [
            *self._startup_problems(),
            *self.loop.problems(),
            *([self.ranges.problem] if self.ranges.problem else []),
        ]
        problems += unenforced_policy_problems(state, node_id) if self._lacks_network_policy else ()
        return [*problems, *subnet_exhaustion_warnings(state, node_id, self.ranges.tasks), *self._secrets.problems()]

    @override
    def counters(self) -> CounterGroups:
        return {"exclusive": self.exclusive.counters, "node": self.loop.counters}

    def _startup_problems(self) -> list[str]:
        cluster = self._cluster
        tasks = cluster.state.tasks_on(cluster.node_id)
        if self._is_current.is_set() or not tasks or cluster.trust.is_removed(cluster.node_id):
            return []
        if self._has_resumed:
            resumed = "this node started without a quorum and runs its last known tasks, which may have been replaced"
            return [resumed, *describe_waiting_tasks(self.loop.tasks_awaiting_quorum())]
        if cluster.consensus.has_recent_leader_contact:
            return []
        if self._may_resume:
            return ["this node's agent has just started, and looks for a leader before it starts any task"]
        return ["this node starts no task until there is a leader, because its disk has lost a part of the log"]

    @property
    def _may_resume(self) -> bool:
        """Whether the log on disk holds all the state that this node had before it restarted."""
        consensus = self._cluster.consensus
        return consensus.is_cluster_formed and consensus.raft.lost_tail is None

    def _publish(self, task: TaskId, status: TaskStatus | None) -> None:
        self._cluster.membership.publish_task(task, self.evidence.recorder.attach_last_crash(task, status))
        self._secrets.on_task_status(task, status)

    def _on_task_step(self, known: LocalTaskState, event: Event) -> None:
        self.evidence.recorder.on_task_step(known, event)
        self._logs.on_task_step(known)

    def _redact(self, text: str, task: Task) -> str:
        return redact_message(text, task, self._templates.cached_template(task), self._secrets.plaintext_secrets(task))

    def _on_crash(self, evidence: TaskEvidence) -> None:
        has_failed = any(crash.is_failure for crash in evidence.crashes)
        if has_failed and (status := self.loop.statuses().get(evidence.task)) is not None:
            self._publish(evidence.task, status)

    async def _maintain_images(self) -> None:
        """Pull upcoming images and remove unused ones, but only after catching up."""
        if self._prepuller is None:
            return
        await self._is_current.wait()
        cluster = self._cluster
        async with asyncio.TaskGroup() as group:
            group.create_task(remove_unused_images(self.runtime, cluster.node_id, lambda: cluster.state))
            await self._prepuller.run(cluster.node_id, lambda: cluster.state, cluster.consensus.replica.changed)

    async def _remove_unused_bundles(self) -> None:
        """Remove the unpacked relative paths that neither a service nor a container here has any more."""
        await self._is_current.wait()
        kept: set[str] | None = None
        with subscribe_to_signals(self._cluster.consensus.replica.changed, self.loop.tasks_released) as changed:
            while True:
                changed.clear()
                templates = [task.template for task in self.loop.local_tasks()]
                templates += [stored.value.spec.template for stored in self._cluster.state.services.values()]
                used: set[str] = set()
                for template in templates:
                    used.update(file.value for file in template.files if file.path)
                containers = self.loop.active_containers()
                if used != kept and containers is not None and all(container.task for container in containers):
                    kept = used
                    await self.bundles.remove_all_except(used)
                await asyncio.sleep(BUNDLE_SWEEP_S)
                await changed.wait()

    async def _follow_rollbacks(self) -> None:
        await self._is_current.wait()
        await self._mounter.follow_rollbacks(self._cluster.consensus.replica.changed)

    async def _remove_disposable_volumes(self) -> None:
        await self._is_current.wait()
        await self._mounter.remove_disposable_volumes(self._cluster.consensus.replica.changed)

    async def _catch_up(self) -> None:
        """Wait until a leader has confirmed this node's state. If none responds, resume the last known tasks."""
        consensus = self._cluster.consensus
        resume_at = time.monotonic() + LEADER_WAIT_S
        while True:
            try:
                await consensus.read_barrier()
                break
            except SwarmletError as error:
                log.info("waiting_for_leader", error=str(error))
                await asyncio.sleep(LEADER_RETRY_S)
            is_alone = time.monotonic() >= resume_at and not consensus.has_recent_leader_contact
            if is_alone and self._may_resume and not self._has_resumed:
                log.warning("resuming_without_quorum", revision=self._cluster.state.revision)
                await self._prepare_for_tasks(is_current=False)
                self._has_resumed = True
                self._may_assign.notify()
        await self._prepare_for_tasks(is_current=True)
        self._is_current.set()
        self._may_assign.notify()
        await asyncio.sleep(STATUS_PROPAGATION_S)
        self.facts.mark_tasks_reported()

    async def _prepare_for_tasks(self, *, is_current: bool) -> None:
        for prerequisite in self.prerequisites:
            await prerequisite(is_current)
        self._inherited = frozenset(task.id for task in self._cluster.state.tasks_on(self._cluster.node_id))

    async def _follow_assignments(self) -> None:
        """Pass this node's tasks to the node loop, restricted until a leader has confirmed them."""
        cluster = self._cluster
        with subscribe_to_signals(
            cluster.consensus.replica.changed, cluster.trust.changed, self._may_assign
        ) as changed:
            while True:
                changed.clear()
                state = cluster.state
                tasks = state.tasks_on(cluster.node_id)
                if cluster.trust.is_removed(cluster.node_id):
                    self.loop.set_desired_tasks(stop_for_removal(tasks))
                elif self._is_current.is_set():
                    self.loop.set_desired_tasks(tasks, state.unreadable_tasks())
                elif self._has_resumed:
                    self.loop.set_desired_tasks(tasks, state.unreadable_tasks(), find_restartable_tasks(state, tasks))
                await changed.wait()

    async def _remove_stale_secrets(self) -> None:
        """Delete the files of tasks that were removed while the agent was down, and the keys of ended tasks."""
        await self._is_current.wait()
        state = self._cluster.state
        self._secrets.remove_all_except({*state.tasks, *state.unreadable_tasks()})
        await self._keys.forget_ended_tasks(self._cluster.consensus.replica.changed)

    def _network_of(self, service: ServiceId) -> ContainerNetwork:
        state = self._cluster.state
        stored = state.services.get(service)
        if self._lacks_network_policy and stored is not None:
            reject_isolated_service(stored.value)
        if not self.ranges.virtual:
            return ENGINE_DEFAULT_NETWORK
        links = ISOLATED_MAC_PREFIX if stored is not None and stored.value.spec.isolated else ""
        subnet = get_node_subnet(state, self._cluster.node_id, self.ranges.tasks)
        return ContainerNetwork(dns_server_ip(self.ranges.virtual), subnet, links)
