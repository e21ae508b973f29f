"""Volume backups. Their code is loaded, and their loops start, only once the cluster uses them."""

from functools import cached_property, partial
from typing import TYPE_CHECKING

from typing_extensions import override

from swarmlet._util.loading import load_module
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import wait_until
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Term
from swarmlet.features.backup_records.problems import describe_problems
from swarmlet.features.backup_records.records import records_of, repositories_of
from swarmlet.features.backup_records.schedules import has_automatic_backups
from swarmlet.features.backups.calls import (
    CONVERSION_RPC,
    GRANT_RPC,
    PASSWORD_RPC,
    REPOSITORY_RPC,
    RESULT_RPC,
    SPACE_RPC,
)
from swarmlet.features.images.services import ImageServices
from swarmlet.features.sessions.node_sessions import NodeSessions
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.copying import Progress
from swarmlet.features.volumes.interfaces import ContainerLimits, HostPaths, RestoreSources, StallReports, VolumeFiles
from swarmlet.model.backups import REPOSITORIES_DIR
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import RestoreSourceKind, VolumeOperation, VolumeRef
from swarmlet.node.loop import NodeReconciler

if TYPE_CHECKING:
    from swarmlet.features.backups.controller import BackupController
    from swarmlet.features.backups.database_commands import DatabaseCommands
    from swarmlet.features.backups.node_repository import RepositoryServer
    from swarmlet.features.backups.upkeep import RepositoryUpkeep
    from swarmlet.features.backups.worker import BackupWorker

LEADERSHIP_SETTLE_S = 3.0
"""A new leader may not have heard from the other nodes yet."""
# The pacing of the leader's duties (see `LeaderDuty`). A commit starts a round, but a change in gossip does not, so the
# leader may take up to `INTERVAL_S` to notice one.
PAUSE_S = 0.2
REFUSAL_PAUSE_S = 5.0
INTERVAL_S = 60.0


class BackupsComponent(AgentComponent):
    """Schedules backups while this node leads, backs up its volumes, and stores other nodes' backups."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        self._agent = agent
        self._cluster = cluster
        self._volume_files = agent.get(VolumeFiles)
        self._is_active = False
        serve = cluster.network.serve  # the lambdas load the handlers only at the first call
        serve(GRANT_RPC, lambda caller, request: self._controller.grant(caller, request))  # noqa: PLW0108
        serve(PASSWORD_RPC, lambda caller, request: self._controller.find_password(caller, request))  # noqa: PLW0108
        serve(CONVERSION_RPC, lambda caller, request: self._controller.grant_conversion(caller, request))  # noqa: PLW0108
        serve(RESULT_RPC, lambda caller, result: self._controller.record_result(caller, result))  # noqa: PLW0108
        serve(REPOSITORY_RPC, lambda caller, call: self._server.serve(caller, call))  # noqa: PLW0108
        serve(SPACE_RPC, lambda _caller, request: self._server.measure(request))
        agent.get(RestoreSources).register(RestoreSourceKind.BACKUP, self._restore)
        agent.get(RestoreSources).register(RestoreSourceKind.CONVERSION, self._convert)

    @override
    def loops(self) -> list[Loop]:
        return [self._run]

    @override
    def duties(self) -> list[LeaderDuty]:
        # Separate duties, so that an hour of pruning delays no backup.
        duty = partial(
            LeaderDuty,
            # `state.unreadable` holds objects from a newer version. With any, this leader's view is incomplete.
            has_work=lambda state: _are_backups_needed(state) and not state.unreadable,
            modules=("swarmlet.features.backups.controller", "swarmlet.features.backups.upkeep"),
            delay_s=LEADERSHIP_SETTLE_S,
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
            refusal_pause_s=REFUSAL_PAUSE_S,
        )
        return [
            duty(name="backup_schedule", purpose="schedule backups", begin=lambda _: self._controller.schedule),
            duty(
                name="restore_tests",
                purpose="start test restores",
                begin=lambda term: partial(self._controller.start_test, term),
            ),
            duty(
                name="state_backups",
                purpose="back up the cluster state",
                begin=lambda term: partial(self._controller.save_states, term),
            ),
            duty(name="backup_checks", purpose="check backups", begin=lambda term: self._upkeep(term).check_backups),
            duty(name="backup_pruning", purpose="delete expired backups", begin=lambda term: self._upkeep(term).prune),
        ]

    @override
    def problems(self) -> list[str]:
        return [*describe_problems(self._cluster.state, self._cluster.clocks.now())] if self._is_active else []

    @override
    def counters(self) -> CounterGroups:
        return {"backups": self._worker.counters} if self._is_active else {}

    async def _run(self) -> None:
        await wait_until(lambda: _are_backups_used(self._cluster.state), self._cluster.consensus.replica.changed)
        await load_module("swarmlet.features.backups.worker")
        self._is_active = True
        await self._worker.run()

    def _upkeep(self, term: Term) -> "RepositoryUpkeep":
        from swarmlet.features.backups.upkeep import RepositoryUpkeep

        return RepositoryUpkeep(term, self._cluster.network, self._agent.outbound, self._cluster.vault)

    async def _restore(self, operation: VolumeOperation, ref: VolumeRef, progress: Progress) -> None:
        await self._worker.restore(operation, ref, progress)

    async def _convert(self, operation: VolumeOperation, _ref: VolumeRef, _progress: Progress) -> None:
        await load_module("swarmlet.features.backups.conversion")
        from swarmlet.features.backups.conversion import convert_volume

        await convert_volume(self._cluster.consensus, self._volume_files, self._containers, operation)

    @cached_property
    def _controller(self) -> "BackupController":
        from swarmlet.features.backups.controller import BackupController

        cluster = self._cluster
        return BackupController(
            cluster.config.cluster,
            cluster.config.name,
            cluster.consensus,
            cluster.membership,
            cluster.clocks,
            cluster.network,
            self._agent.outbound,
            cluster.vault,
            self._agent.audit,
            self._agent.get(ImageServices).distributor,
        )

    @cached_property
    def _containers(self) -> "DatabaseCommands":
        from swarmlet.features.backups.database_commands import DatabaseCommands

        cluster = self._cluster
        get = self._agent.get
        return DatabaseCommands(
            cluster.node_id,
            lambda: cluster.state,
            get(NodeReconciler),
            get(NodeSessions),
            get(BundleCache),
            get(HostPaths),
            get(ContainerLimits),
        )

    @cached_property
    def _worker(self) -> "BackupWorker":
        from swarmlet.features.backups.worker import BackupWorker

        cluster = self._cluster
        return BackupWorker(
            cluster.consensus,
            cluster.network,
            self._agent.outbound,
            self._volume_files,
            self._containers,
            self._agent.get(StallReports),
            cluster.clocks.now,
        )

    @cached_property
    def _server(self) -> "RepositoryServer":
        from swarmlet.features.backups.node_repository import RepositoryServer

        return RepositoryServer(self._volume_files.directory / REPOSITORIES_DIR, self._cluster.consensus)


def _are_backups_used(state: ClusterState) -> bool:
    is_recorded = bool(records_of(state) or repositories_of(state))
    return is_recorded or any(stored.value.options.backup for stored in state.volumes.values())


def _are_backups_needed(state: ClusterState) -> bool:
    return _are_backups_used(state) or (bool(state.volumes) and has_automatic_backups(state))
