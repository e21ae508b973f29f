"""Routes that list a stack's restore points, and restore one in place or as a clone."""

from collections.abc import Mapping
from itertools import starmap
from math import inf

from aiohttp import web
from msgspec.structs import replace

from swarmlet._util.channel import run_all
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.stack_restore import SavedServices, SavedStack, SavedStackReader, lacks_images
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.earlier_data import describe_earlier_data
from swarmlet.features.deployments.endpoints import RestorePointView, RestoreReply, RestoreRequest, TimelineQuery
from swarmlet.features.deployments.routes.undoing import NOTHING, Decision, carry_out
from swarmlet.features.deployments.undo import losses, restores
from swarmlet.features.deployments.undo.restores import ImportedStack, RestoreIntent
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.timeline import (
    RestorePoint,
    SavedHistory,
    SavedVolume,
    Selector,
    choose_restore_point,
    find_repository,
    is_in_history,
    list_restore_points,
)
from swarmlet.features.deployments.witnesses import examine_server
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.model.access import Permission
from swarmlet.model.backups import DEFAULT_REPOSITORY
from swarmlet.model.clone_purposes import ClonePurpose, find_reserved_purpose
from swarmlet.model.databases import looks_like_database
from swarmlet.model.deployments import Deployment, RestorePointKind
from swarmlet.model.ids import StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_time
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.holds import check_is_sanitized
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.controllers.volumes.data_nodes import is_available
from swarmlet.workloads.encryption.templates import ensure_state_key
from swarmlet.workloads.encryption.variables import build_variables_restore
from swarmlet.workloads.memory.recall import build_restore_memory

EARLIER_STATES_MAX = 3
"""How many further saved states a request reads, if the newest one no longer has a backup's deployment."""

routes = Routes()


@routes.view(endpoints.GET_TIMELINE, in_thread=True)
def get_timeline(snapshot: ClusterSnapshot, call: Call[None, TimelineQuery]) -> list[RestorePointView]:
    """List the times to which a stack's data can be restored, newest first. A removed stack still has its backups."""
    stack = StackName(call.path["stack"])
    inputs = snapshot.reconcile_input
    query = call.query
    if query.before is not None or query.at is not None:
        selector = Selector(query.before, query.at, force=query.force)
        return [_build_view(inputs, choose_restore_point(inputs, stack, selector))]
    return [_build_view(inputs, point) for point in list_restore_points(inputs, stack)]


@routes.handle(endpoints.RESTORE_STACK)
async def restore_stack(call: Call[RestoreRequest]) -> RestoreReply:
    """Restore a stack's data with the deployment that ran on it, in place or as a clone. A repeat changes nothing."""
    stack = StackName(call.path["stack"])
    name = call.body.name
    if name:
        # Whoever has a clone can read the data.
        check_permission(call.principal, Permission.EXEC, stack)
        check_permission(call.principal, Permission.DEPLOY, name)
    if name == stack or find_reserved_purpose(name) is ClonePurpose.REHEARSAL:
        raise web.HTTPBadRequest(text=f"a copy cannot be named {name}: choose another name")

    restore = _Restore(call, stack)
    await restore.prepare()
    return await carry_out(call, restore.decide)


class _Restore:
    """One request for a restore."""

    def __init__(self, call: Call[RestoreRequest], stack: StackName) -> None:
        self._call = call
        self._stack = stack
        self._request = request = call.body
        selector = Selector(request.before, request.at, request.id, request.at_words, request.repository, request.force)
        self._intent = RestoreIntent(stack, selector, StackName(request.name), request.again)
        self._key: StateKey | None = None
        self._saved: SavedStack | None = None
        """The saved cluster state, if this cluster alone does not know enough."""
        self._saved_valid_until = inf
        self._saved_services: SavedServices | None = None
        self._examinations: losses.Examinations = {}
        self._table_counts = dict[tuple[str, str], int | None]()
        """By volume and snapshot, the number of unlogged tables with rows."""

    async def prepare(self) -> None:
        """Do what precedes the transaction: read the backup repository if necessary, and fetch the stack's images."""
        call = self._call
        agent = call.agent
        await call.catch_up()
        repository = await call.run_in_thread(self._choose_repository)
        if (repository or self._request.name) and not call.is_dry_run:
            self._key = await ensure_state_key(agent.consensus, agent.vault)
        self._examinations = await self._examine_servers()
        if not repository:
            await self._count_unlogged_tables(await call.run_in_thread(self._resolve))
            return

        reader = SavedStackReader(call, self._stack, repository)
        self._saved = await reader.read_newest()
        point = await call.run_in_thread(self._resolve)
        for _ in range(EARLIER_STATES_MAX):
            if isinstance(point, Deployment) or point.deployment is not None:
                break
            # The state that was saved just after a backup has its deployment. That may rule the backup out, as one
            # from the middle of a rollout, so choose again.
            self._saved = await reader.read_after_set(point.id, self._saved)
            self._saved_valid_until = point.taken_at
            point = await call.run_in_thread(self._resolve)
        if isinstance(point, Deployment):
            return  # it is a repeat
        await self._count_unlogged_tables(point)

        # What follows is for this very point, so a newer one must not take its place in `decide`.
        self._intent = self._intent._replace(selector=self._intent.selector._replace(id=point.id))
        deployment = restores.require_deployment_of(point)
        if point.is_from_repository:
            self._saved_services = SavedServices(call, self._saved, deployment.services)
        if call.is_dry_run:
            # An image that only the repository has cannot be looked up before the real request has fetched it.
            if self._saved_services and not self._saved.lacks_images(call.state, deployment.services.values()):
                await self._saved_services.pin_images(is_dry_run=True)
            return
        call.losses = []  # the imports only add, and `decide` declares what the restore itself loses
        await reader.import_backups(self._saved, point.volumes)
        if self._saved_services is not None:
            await reader.import_images(self._saved, deployment.services.values())
            await self._saved_services.pin_images(is_dry_run=False)
        elif lacks_images(call.state, deployment.services.values()):
            # The newest state may have been saved after the images were lost.
            saved_with_backup = await reader.read_after_set(point.id, self._saved)
            await reader.import_images(saved_with_backup, deployment.services.values())

    def decide(self, snapshot: ClusterSnapshot) -> Decision[RestoreReply]:
        """Return what the request does in a state of the cluster. Raises `AdmissionError`."""
        inputs = snapshot.reconcile_input
        check_is_sanitized(inputs.state, self._stack)
        point = self._resolve(snapshot)
        if isinstance(point, Deployment):
            self._call.declare_losses([])
            return self._decide_repeat(inputs, point)

        parts = {}
        for name, part in point.volumes.items():
            parts[name] = part._replace(unlogged_table_count=self._table_counts.get((name, part.source)))
        point = point._replace(volumes=parts)

        # A dry run makes the same checks, on the state that the real request has once it has recorded the backups.
        imports = NOTHING
        if self._saved is not None and self._call.is_dry_run:
            imports = self._saved.build_backups_import(inputs.state, point.volumes, inputs.now)
            snapshot = replace(snapshot, state=inputs.state.after(imports))
        if self._request.name:
            decision = self._decide_copy(snapshot, point)
        else:
            decision = self._decide_in_place(snapshot.reconcile_input, point)
        self._call.declare_losses(decision.reply.lost, is_forced=self._request.force)
        # Its writes would not apply to the cluster's own state.
        return Decision(decision.reply, NOTHING) if imports.operations else decision

    async def _examine_servers(self) -> losses.Examinations:
        """Ask the stack's running database servers what they hold only in memory."""
        snapshot = self._call.agent.take_snapshot()
        tasks = {}
        for service in list_services(snapshot.state, self._stack):
            for stored in snapshot.state.tasks_of(service.id) if looks_like_database(service.spec) else ():
                if snapshot.is_ready(stored.value) and is_available(snapshot.reconcile_input, stored.value.node):
                    tasks[service.id] = stored.value
        app = self._call.request.app
        examinations = await run_all(*(examine_server(app[NETWORK], task) for task in tasks.values()))
        return dict(zip(tasks, examinations, strict=True))

    async def _count_unlogged_tables(self, point: RestorePoint | Deployment) -> None:
        """Ask the nodes that have a restore point's snapshots which rows a start on them would delete."""
        calls = self._call.agent.get(VolumeCalls)

        async def count(name: str, part: SavedVolume) -> None:
            if part.node and (stored := self._call.state.volumes.get(name)):
                table_count = await calls.count_unlogged_tables(part.node, stored.value.ref, part.source)
                self._table_counts[name, part.source] = table_count

        if isinstance(point, RestorePoint):
            await run_all(*starmap(count, point.volumes.items()))

    def _choose_repository(self, snapshot: ClusterSnapshot) -> str:
        """Return the repository whose saved cluster states the request needs; empty if it needs none."""
        inputs = snapshot.reconcile_input
        check_is_sanitized(inputs.state, self._stack)
        if restores.find_repeat(inputs, self._intent, self._request.id):
            return ""
        is_admin = self._call.principal.has_permission(Permission.ADMINISTER)
        points = list_restore_points(inputs, self._stack)
        repository = self._request.repository
        if not repository and self._stack not in inputs.state.stacks:
            # The repository may have backups that this cluster does not know, as those of another cluster.
            known_points = [point for point in points if self._is_named(point)] or points
            repository = find_repository(known_points[0]) if known_points else DEFAULT_REPOSITORY
            if not points and not (is_admin and repository in repositories_of(inputs.state)):
                require_stack(inputs.state, self._stack)
        if not repository:
            point = self._resolve(snapshot)
            if isinstance(point, Deployment):
                return ""
            if point.deployment is not None:
                # Images that were lost with their nodes come back from the repository.
                needs_images = is_admin and lacks_images(inputs.state, point.deployment.services.values())
                return find_repository(point) if needs_images else ""
            repository = find_repository(point)
        # A saved state has the secrets of all stacks, and of any earlier stack with this name.
        if not is_admin:
            cause = f"the deployment of that time has to be read from the backup repository {repository}"
            raise web.HTTPForbidden(text=f"{cause}, which needs the permission 'administer': ask an admin")
        return repository

    def _is_named(self, point: RestorePoint) -> bool:
        if self._request.id:
            return self._request.id in (point.id, point.permanent_id)
        return point.before_deployment == self._request.before

    def _resolve(self, snapshot: ClusterSnapshot) -> RestorePoint | Deployment:
        saved = self._saved
        history = None
        if saved is not None:
            history = SavedHistory(saved.cluster.state, saved.saved_at, saved.records, self._saved_valid_until)
        return restores.resolve_restore(snapshot.reconcile_input, self._intent, history)

    def _decide_repeat(self, inputs: ReconcileInput, deployment: Deployment) -> Decision[RestoreReply]:
        record = deployment.restore
        assert record is not None
        # The restore point may be gone by now, so the record is all that is certain to be known of it.
        view = RestorePointView(id=record.point, kind=record.kind, taken_at=record.taken_at, deployment=0, volumes={})
        for point in list_restore_points(inputs, self._stack):
            if record.point in (point.id, point.permanent_id):
                view = _build_view(inputs, point)

        data = f"the data of {format_time(record.taken_at, 'second')}"
        if self._request.name:
            summary = f"Nothing changes. The clone {deployment.stack} was already made from {data}."
        elif deployment.status.blocks_volumes:
            summary = f"Deployment {deployment.number} is already restoring {self._stack} to {data}."
        else:
            summary = (
                f"Nothing changes. Deployment {deployment.number} has already restored {self._stack} to {data}. "
                "To restore again, and lose the writes since, repeat the command as 'swarmlet restore --again'."
            )
        reply = RestoreReply(
            revision=0,
            stack=deployment.stack,
            number=deployment.number,
            to=deployment.rollback_to or view.deployment,
            is_repeat=True,
            summary=summary,
            point=view,
        )
        return Decision(reply, NOTHING)

    def _decide_in_place(self, inputs: ReconcileInput, point: RestorePoint) -> Decision[RestoreReply]:
        call = self._call
        state = inputs.state
        imported = None
        imports = NOTHING
        saved_services = self._saved_services
        if saved_services is not None:
            services, imports = saved_services.build_import(inputs, self._key)
            imported = self._describe_import(services)._replace(source=self._import_source(inputs, point))
        variables, variable_notes = self._import_variables(inputs)
        words = self._intent.selector.words
        plan = restores.plan_point_restore(inputs, point, call.principal.name, words, imported, self._examinations)

        summary = f"{self._stack} goes back to {_describe_point(inputs.state, point)}."
        if kept_data := restores.describe_kept_data(inputs, plan):
            summary += f" {kept_data}"
        reply = RestoreReply(
            revision=0,
            stack=self._stack,
            number=plan.deployment.number,
            to=plan.deployment.rollback_to,
            summary=summary,
            notes=[
                *plan.notes,
                *variable_notes,
                *self._describe_outdated_state(point),
                *(saved_services.warnings if saved_services else ()),
            ],
            point=_build_view(inputs, point),
            lost=plan.losses,
            losses=[loss.text for loss in plan.losses],
            replaces_lost_data=restores.replaces_lost_data(inputs, plan),
        )

        # The services change only once the data is restored, but are admitted now, as the caller's own change. They may
        # use a network or a volume that the stack has lost since.
        activation = build_rollback(state.after(imports), plan.deployment, inputs.now)
        check_tenant_isolation(state, call.principal, activation)
        start = restores.build_restore_start(inputs, plan, force=self._call.body.force).merge(variables)
        if saved_services is not None and not call.is_dry_run:
            start = saved_services.merge_into(state, start)
        start = start.merge(build_restore_memory(state.after(start), call.agent.vault, plan.deployment))
        return Decision(reply, start, None if saved_services else start.merge(activation))

    def _decide_copy(self, snapshot: ClusterSnapshot, point: RestorePoint) -> Decision[RestoreReply]:
        call = self._call
        inputs = snapshot.reconcile_input
        name = StackName(self._request.name)
        target = restores.require_deployment_of(point)
        specs = target.services
        source = None
        imported = None
        if point.is_from_repository:
            assert self._saved is not None and self._saved_services is not None
            source = self._saved.cluster
            self._saved_services.check_origins(inputs.state, inputs.now)
            specs = dict(self._saved_services.specs)
            imported = self._describe_import(specs)

        record = restores.describe_request(point, self._intent.selector.words)
        first = create_deployment(inputs.state, name, call.principal.name, inputs.now)
        first = first.model_copy(update={"restore": record})
        earlier = describe_earlier_data(inputs, point, specs, first, imported, source)
        # The hosts of a stack that does not exist here may still be served by another cluster.
        request = CloneRequest(name=name, has_routes=self._stack in inputs.state.stacks)
        builder = CloneBuilder(call.agent, self._key, call.principal, self._stack, request)
        warnings = builder.list_warnings(snapshot, earlier)
        lost = list(losses.list_flaws(earlier.state, point, self._examinations))
        lost += [Loss(kind=LossKind.VOLUME, subject=name, text=f"{warning}.") for warning in warnings]
        reply = RestoreReply(
            revision=0,
            stack=name,
            number=first.number,
            to=_find_number(inputs.state, point),
            summary=f"The clone {name} gets {_describe_point(inputs.state, point)}. {self._stack} stays as it is.",
            notes=self._describe_outdated_state(point),
            point=_build_view(inputs, point),
            lost=lost,
            losses=[loss.text for loss in lost],
        )
        return Decision(reply, builder.build(snapshot, earlier=earlier))

    def _describe_import(self, services: Mapping[str, ServiceSpec]) -> ImportedStack:
        assert self._saved is not None
        return ImportedStack(services, self._saved.cluster.state.volumes)

    def _import_source(self, inputs: ReconcileInput, point: RestorePoint) -> str:
        """Return the source of a saved deployment for this cluster. A dry run has no key, and needs no source."""
        assert self._saved is not None
        if self._key is None:
            return ""
        deployment = restores.require_deployment_of(point)
        return self._saved.import_source(inputs.state, self._call.agent.vault, self._key, deployment)

    def _import_variables(self, inputs: ReconcileInput) -> tuple[Transaction, list[str]]:
        """Return the transaction that brings back a removed stack's stored variables, and notes for the user."""
        # A stack that exists has its variables, except those that were unset on purpose.
        if self._saved is None or self._stack in inputs.state.stacks:
            return NOTHING, []
        saved = self._saved.cluster
        vault = self._call.agent.vault
        return build_variables_restore(inputs.state, vault, self._stack, saved.state, saved.vault, inputs.now)

    def _describe_outdated_state(self, point: RestorePoint) -> list[str]:
        """Warn if the deployment is from a state that was saved before the backup, and may have been replaced."""
        if self._saved is None or not point.is_from_repository or self._saved.saved_at >= point.taken_at:
            return []
        saved_at = format_time(self._saved.saved_at, "second")
        return [f"The code is as of {saved_at}, the last time that the cluster's state was saved before this backup."]


def _describe_point(state: ClusterState, point: RestorePoint) -> str:
    """Name a restore point with its time and its code."""
    successor = f"deployment {point.before_deployment}" if point.before_deployment else ""
    names = {
        RestorePointKind.SNAPSHOT: f"the snapshot before {successor or 'an earlier deployment'}",
        RestorePointKind.REPLACED: f"the data that {successor or 'an earlier restore'} has replaced",
        RestorePointKind.DIVERGED: "the data with which a lost node has returned",
        RestorePointKind.POINT: "a point in time",
        RestorePointKind.BACKUP: "a backup",
    }
    if point.has_present_code:
        code = "the present code"
    elif number := _find_number(state, point):
        code = f"the code of deployment {number}"
    else:
        code = "the code that ran then"
    return f"{names[point.kind]}, as of {format_time(point.taken_at, 'second')}, with {code}"


def _find_number(state: ClusterState, point: RestorePoint) -> int:
    """Return the number of the deployment that a restore point runs, or 0 if the history lacks it."""
    deployment = point.deployment
    if deployment is None or point.is_from_repository:
        return 0
    return deployment.number if is_in_history(state, deployment) else 0


def _build_view(inputs: ReconcileInput, point: RestorePoint) -> RestorePointView:
    return RestorePointView(
        id=point.id,
        kind=point.kind,
        taken_at=point.taken_at,
        deployment=_find_number(inputs.state, point),
        before_deployment=point.before_deployment,
        permanent_id=point.permanent_id,
        volumes={name: part.source for name, part in point.volumes.items()},
        unavailable=point.unavailable,
        mismatch=losses.find_code_mismatch(inputs, point),
    )
