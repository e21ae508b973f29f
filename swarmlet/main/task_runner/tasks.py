"""This node's tasks: their supervision, mounts, secrets, exec sessions and crash records."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

import structlog
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.systemd import is_shutting_down
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.dataplane.service_ips.kernel import dns_server_ip
from swarmlet.errors import SwarmletError
from swarmlet.features.databases.scripts import build_guard
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.features.sessions.node_sessions import SESSION_RPC, NodeSessions
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.component import VolumesComponent
from swarmlet.main.task_runner.facts import NodeFactsPublisher
from swarmlet.main.task_runner.network import NetworkComponent
from swarmlet.model.evidence import TaskEvidence
from swarmlet.model.ids import ServiceId, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.observed import TaskStatus
from swarmlet.model.subnets import get_node_subnet
from swarmlet.model.task_addresses import ISOLATED_MAC_PREFIX
from swarmlet.network.routing.task_start import wait_for_task_network
from swarmlet.node.config import Config
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.image_upkeep import ImagePrepuller, remove_unused_images
from swarmlet.node.last_known import describe_waiting_tasks, find_restartable_tasks, stop_for_removal
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.resumptions import StartedResumptions
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    ENGINE_DEFAULT_NETWORK,
    ContainerFailed,
    ContainerId,
    ContainerNetwork,
    EngineDamaged,
    NoSuchContainer,
    Runtime,
)
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.node.saved_files import SavedFiles
from swarmlet.node.settings import NodeSettings
from swarmlet.node.task_calls import TaskRpc
from swarmlet.node.tasks.events import Event
from swarmlet.node.tasks.runner import TaskHooks
from swarmlet.node.tasks.state import LocalTaskState
from swarmlet.node.traffic import TrafficWatches
from swarmlet.node.unenforced_policy import reject_isolated_service, unenforced_policy_problems
from swarmlet.workloads.controllers.addresses import subnet_exhaustion_warnings
from swarmlet.workloads.controllers.scaling.scale_to_zero import is_scale_from_zero_task
from swarmlet.workloads.controllers.services.rollout import is_on_trial, observation_window_s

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
        self._cluster = cluster = agent.get(ClusterComponent)
        self._config = config = cluster.config
        self._runtime = runtime = agent.get(Runtime)
        image_source = agent.get(ImageProvider)
        self._table = agent.get(LocalTaskTable)
        self._watches = agent.get(TrafficWatches)
        self._bundles = agent.get(BundleCache)
        self._volumes = agent.get(VolumesComponent)
        self._secrets = agent.get(SecretsComponent)
        self._logs = agent.get(LogsComponent).collector
        self._network = agent.get(NetworkComponent)
        self.ranges = self._network.ranges
        has_containers = config.runtime.kind == "podman"
        self._lacks_network_policy = has_containers and not self.ranges.virtual

        self._is_current = asyncio.Event()
        """Set once a leader has confirmed that this node's copy of the cluster state is up to date."""
        self._has_resumed = False
        """Whether the last known tasks were resumed because no leader responded."""
        self._may_assign = ChangeSignal()
        """Signalled when tasks may begin to run: after catching up, or after resuming without a leader."""
        self._inherited: dict[TaskId, int] = {}
        """The tasks that were assigned before this agent started, with their `resumptions` at that time."""

        self._resumptions = StartedResumptions(cluster.data.path / "resumptions")
        self._saved_files = SavedFiles(cluster.data.path / "saved-files")
        self.facts = NodeFactsPublisher(config, cluster.membership)
        self.mounter = self._volumes.build_mounter(self._secrets.keys.value_keys)
        self._evidence = agent.provide(self._build_crash_reports())
        self.loop = agent.provide(self._build_reconciler(image_source))

        # These parts act on the reconciler's tasks.
        agent.provide(TaskRpc(self.loop, cluster.network, self._saved_files))
        sessions_dir = cluster.data.path / "sessions"
        self._sessions = agent.provide(NodeSessions(self.loop, runtime, image_source, sessions_dir, self._watches))
        cluster.network.serve(SESSION_RPC, self._sessions.serve)
        lease_files = LeaseFiles(cluster.data.path / LEASES_DIR)
        self.exclusive = ExclusiveLeases(cluster.consensus, cluster.network, self.loop, runtime, lease_files)
        prepuller = ImagePrepuller(self.loop.images, self.loop.damage, NodeSettings(), self.facts.update_prepulls)
        self._prepuller = prepuller if has_containers else None

    def _build_crash_reports(self) -> CrashReportService:
        cluster = self._cluster
        return CrashReportService(
            cluster.data.path,
            self._runtime,
            cluster.network,
            cluster.membership,
            cluster.consensus,
            self._secrets.delivery,
            self._network.data_plane.reports,
            self._network.calls.fetch_ports,
            self._on_crash,
        )

    def _build_reconciler(self, image_source: ImageProvider) -> NodeReconciler:
        cluster = self._cluster
        hooks = TaskHooks(
            state=lambda: cluster.state,
            observed=cluster.membership.observed,
            network=self._network_of,
            wait_for_network=partial(
                wait_for_task_network,
                self._network.data_plane,
                lambda: cluster.state,
                cluster.consensus.replica.changed,
            ),
            starting=self._watches.starting,
            before_program=self._watches.before_program,
            volumes=self.mounter,
            # A task that wakes a service from zero runs a revision that has served before. It therefore skips the
            # observation window, in which a newly ready task is watched for crashes.
            is_proven=lambda task: is_scale_from_zero_task(cluster.state, task),
            observation_s=self._compute_observation_s,
            is_on_trial=lambda task: is_on_trial(self._cluster.state, task),
            is_start_owed=self._resumptions.is_start_owed,
            record_start=self._resumptions.record_start,
            provide_template=self._secrets.templates.decrypt_template,
            build_prelude=build_guard,
            provide_probe=self._secrets.templates.decrypt_probe,
            provide_files=self._secrets.delivery.ensure_files,
            redact=self._secrets.redact,
            before_removal=self._logs.finish,
            save_files=self._save_files,
            on_step=self._on_task_step,
        )
        return NodeReconciler(
            cluster.node_id,
            cluster.config.name,
            self._runtime,
            image_source,
            self._publish,
            self._table,
            hooks,
            NodeSettings(has_names=bool(self.ranges.virtual)),  # service discovery needs a service IP range
            cluster.config.resources.named_devices,
            time.monotonic,
            time.time,  # Host clock: a node must date its tasks' changes while it is cut off too.
        )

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
        # The reconciler recovers from errors in its own loops and task runners. If it fails nevertheless, its runners,
        # which stop tasks before their leases expire, cannot be restarted in this process. So the agent ends, and the
        # next agent adopts the containers.
        return [self.loop.run]

    @override
    def loops(self) -> list[Loop]:
        cluster = self._cluster
        changed = self._cluster.consensus.replica.changed
        return [
            self._evidence.run,
            self.facts.watch_reboot_need,
            self.exclusive.run,
            self._sessions.clean_up_previous_sessions,
            self._saved_files.run_sweeps,
            self._maintain_images,
            self.loop.damage.run_maintenance_loop,
            partial(self.loop.damage.run_recheck_loop, cluster.node_id, lambda: cluster.state),
            self._catch_up,
            self._follow_assignments,
            self._remove_stale_secrets,
            self._follow_copies,
            self._follow_firewall_repairs,
            self._remove_unused_bundles,
            self._follow_rollbacks,
            self._remove_disposable_volumes,
            partial(self._secrets.delivery.run, changed, self.loop.send_signal),
            partial(self._secrets.templates.run, cluster.node_id, lambda: cluster.state, changed),
        ]

    @override
    async def stop(self) -> None:
        # Tasks keep running while only the agent restarts. If the whole host shuts down, stop them first.
        if self._table.local_tasks() and await is_shutting_down():
            log.info("host_shutting_down")
            await self.loop.stop_tasks_for_shutdown()
            await self._evidence.recorder.wait_for_records()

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
        return [
            *problems,
            *subnet_exhaustion_warnings(state, node_id, self.ranges.tasks),
            *self._secrets.delivery.problems(),
        ]

    @override
    def counters(self) -> CounterGroups:
        return {"exclusive": self.exclusive.counters, "node": self.loop.counters}

    def _startup_problems(self) -> list[str]:
        """Return what happens to this node's tasks while no leader has confirmed its state since the agent started."""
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
        self._cluster.membership.publish_task(task, self._evidence.recorder.attach_last_crash(task, status))
        self._secrets.delivery.on_task_status(task, status)
        if status is None:
            self._resumptions.remove(task)

    async def _save_files(self, task: Task | None, container: ContainerId) -> None:
        """Save a container's files, unless it has done a job's work or belongs to a disposable copy of a stack."""
        if task is not None and (task.is_finite or self._cluster.state.is_copy(stack_of(task.service))):
            return
        try:
            layer = await self._runtime.find_writable_layer(container)
        except (NoSuchContainer, ContainerFailed, EngineDamaged) as error:
            log.warning("container_files_not_saved", container=container, reason=str(error))
            return  # it is half removed or damaged, and only its removal repairs that
        if layer is not None:
            await asyncio.to_thread(self._saved_files.save, layer)

    def _on_task_step(self, known: LocalTaskState, event: Event) -> None:
        self._evidence.recorder.on_task_step(known, event)
        self._logs.on_task_step(known)

    def _compute_observation_s(self, task: Task) -> float:
        default = self._config.scheduling.observation
        predates_agent = self._inherited.get(task.id) == task.resumptions
        return observation_window_s(self._cluster.state, task, default, predates_agent=predates_agent)

    def _on_crash(self, evidence: TaskEvidence) -> None:
        has_failed = any(crash.is_failure for crash in evidence.crashes)
        # Publish the unchanged status again, because `_publish` attaches the new crash record to it.
        if has_failed and (status := self.loop.statuses().get(evidence.task)) is not None:
            self._publish(evidence.task, status)

    async def _maintain_images(self) -> None:
        """Pull upcoming images and remove unused ones, but only after catching up."""
        if self._prepuller is None:
            return
        await self._is_current.wait()
        cluster = self._cluster
        async with asyncio.TaskGroup() as group:
            group.create_task(remove_unused_images(self._runtime, cluster.node_id, lambda: cluster.state))
            await self._prepuller.run(cluster.node_id, lambda: cluster.state, cluster.consensus.replica.changed)

    async def _remove_unused_bundles(self) -> None:
        """Remove the bundles (files that Compose mounts by a relative path) that no service or local task uses."""
        await self._is_current.wait()
        used_at_last_sweep: set[str] | None = None
        with subscribe_to_signals(self._cluster.consensus.replica.changed, self._table.tasks_released) as changed:
            while True:
                changed.clear()
                templates = [task.template for task in self._table.local_tasks()]
                templates += [stored.value.spec.template for stored in self._cluster.state.services.values()]
                used: set[str] = set()
                for template in templates:
                    used.update(file.value for file in template.files if file.path)  # only bundles have a `path`
                containers = self._table.active_containers()
                # A container whose task is unknown might use any bundle.
                are_all_tasks_known = containers is not None and all(container.task for container in containers)
                if used != used_at_last_sweep and are_all_tasks_known:
                    used_at_last_sweep = used
                    await self._bundles.remove_all_except(used)
                await asyncio.sleep(BUNDLE_SWEEP_S)  # limits the rate of sweeps while the state keeps changing
                await changed.wait()

    async def _follow_copies(self) -> None:
        """Let waiting tasks check their volumes again whenever a volume's local copy has changed on disk."""
        await _call_on_signal(self._volumes.changed, self.loop.recheck_volumes)

    async def _follow_firewall_repairs(self) -> None:
        """Have the engine's firewall rules checked whenever the data plane has had to restore its own."""
        await _call_on_signal(self._network.data_plane.reports.rules_repaired, self.loop.request_firewall_check)

    async def _follow_rollbacks(self) -> None:
        await self._is_current.wait()
        await self.mounter.follow_rollbacks(self._cluster.consensus.replica.changed)

    async def _remove_disposable_volumes(self) -> None:
        await self._is_current.wait()
        await self.mounter.remove_disposable_volumes(self._cluster.consensus.replica.changed)

    async def _catch_up(self) -> None:
        """Wait until a leader has confirmed this node's state. If none responds, resume the last known tasks."""
        consensus = self._cluster.consensus
        resume_at = time.monotonic() + LEADER_WAIT_S
        while True:
            try:
                await consensus.read_barrier()
                break  # a leader has confirmed the state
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
        await self._network.prepare_for_tasks(is_current=is_current)
        self._inherited = {task.id: task.resumptions for task in self._cluster.state.tasks_on(self._cluster.node_id)}

    async def _follow_assignments(self) -> None:
        """Pass this node's tasks to the reconciler whenever they change."""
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
                    # Without a leader the list may be outdated, so only some existing containers may be restarted.
                    self.loop.set_desired_tasks(tasks, state.unreadable_tasks(), find_restartable_tasks(state, tasks))
                await changed.wait()

    async def _remove_stale_secrets(self) -> None:
        """Delete the files of tasks that were removed while the agent was down, and the keys of ended tasks."""
        await self._is_current.wait()
        state = self._cluster.state
        task_ids = {*state.tasks, *state.unreadable_tasks()}
        self._secrets.delivery.remove_all_except(task_ids)
        self._resumptions.remove_all_except(task_ids)
        await self._secrets.keys.forget_ended_tasks(self._cluster.consensus.replica.changed)

    def _network_of(self, service: ServiceId) -> ContainerNetwork:
        state = self._cluster.state
        stored = state.services.get(service)
        if self._lacks_network_policy and stored is not None:
            reject_isolated_service(stored.value)
        if not self.ranges.virtual:  # without a service IP range, this node has no DNS server or task subnet
            return ENGINE_DEFAULT_NETWORK
        # The firewall recognizes the containers of internal networks by the prefix of their MAC address.
        mac_prefix = ISOLATED_MAC_PREFIX if stored is not None and stored.value.spec.isolated else ""
        subnet = get_node_subnet(state, self._cluster.node_id, self.ranges.tasks)
        return ContainerNetwork(dns_server_ip(self.ranges.virtual), subnet, mac_prefix)


async def _call_on_signal(signal: ChangeSignal, action: Callable[[], None]) -> None:
    with subscribe_to_signals(signal) as woken:
        while True:
            await woken.wait()
            woken.clear()
            action()
