"""Routes for volume backups. Only admins may set repositories, whose password opens the whole cluster's data."""

import asyncio
import re
import time
from functools import partial
from pathlib import Path
from posixpath import normpath

from aiohttp import web
from msgspec.structs import replace

from swarmlet._util.channel import Channel
from swarmlet.api import contracts
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import (
    Permission,
    PermissionScope,
    catch_up_with_leader,
    check_volume_permission,
    principal_of,
    requires_permission,
)
from swarmlet.api.requests import (
    PEER,
    ApiRoutes,
    commit_and_respond,
    commit_or_plan,
    is_dry_run,
    json_response,
    parse_body,
)
from swarmlet.api.resources.volume_transfers import run_transfer, send_output
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.volume_backups import (
    BackupDownloadRequest,
    BackupRestoreReply,
    BackupRestoreRequest,
    BackupRunRequest,
    BackupTestRequest,
    PasswordView,
    RepositoryRequest,
    RepositoryView,
    RestoreTestView,
    StackRestoreReply,
    StackRestoreRequest,
    VolumeBackupsView,
)
from swarmlet.api.sessions.upgrade import check_upgrade
from swarmlet.api.volume_views import build_backup_view
from swarmlet.model.backups import (
    NODES_URL,
    REPOSITORY_NAME_PATTERN,
    REPOSITORY_URL_PATTERN,
    BackupRequest,
    RepositoryAccess,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.volumes.backup.core.access import STATE_PATH
from swarmlet.volumes.backup.core.methods import BackupFailed, find_members, list_uncovered_data
from swarmlet.volumes.backup.core.problems import BackupProblem, find_problems
from swarmlet.volumes.backup.core.records import (
    find_left_out,
    has_backups,
    is_being_tested,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.volumes.backup.core.requests import (
    build_backup_removal,
    build_backup_request,
    build_backup_restore,
    build_repository_removal,
    build_restore_as,
    build_test_request,
    check_readable,
    refuse,
    require_backup,
    require_repository,
)
from swarmlet.volumes.backup.keys import build_repository, decrypt_access, new_password
from swarmlet.volumes.core.requests import require_volume
from swarmlet.workloads.admission.tenancy import may_create_volume
from swarmlet.workloads.controllers.nodes.commands import find_stored_node

REPOSITORIES_MAX = 16
PASSWORD_CHARACTERS_MIN = 32
"""A worker could test guesses of the main password against its volume's, which is derived from it."""
CHECK_TIMEOUT_S = 45.0
routes = ApiRoutes()


@routes.get_view("/v1/volume-backups")
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def list_volume_backups(snapshot: ClusterSnapshot, request: web.Request) -> list[VolumeBackupsView]:
    """List the volumes that have backups or a backup policy, including removed ones."""
    principal, problems = principal_of(request), list(find_problems(snapshot.state, snapshot.now))
    records = (stored.value for _, stored in sorted(records_of(snapshot.state).items()))
    readable = (record for record in records if principal.has_permission(Permission.READ, record.stack))
    return [_build_view(snapshot, record, problems) for record in readable]


@routes.get_view("/v1/volume-backups/{volume}")
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def get_volume_backups(snapshot: ClusterSnapshot, request: web.Request) -> VolumeBackupsView:
    """List a volume's backups."""
    state, name = snapshot.state, request.match_info["volume"]
    _authorize(request, state, Permission.READ)
    if name in state.volumes or name not in records_of(state):
        volume = require_volume(state, name)
        record = record_of(state, volume) or VolumeBackups(name=name, stack=volume.stack, created_at=0)
    else:
        record = records_of(state)[name].value
    return _build_view(snapshot, record, list(find_problems(state, snapshot.now)))


def _build_view(snapshot: ClusterSnapshot, record: VolumeBackups, problems: list[BackupProblem]) -> VolumeBackupsView:
    stored = snapshot.state.volumes.get(record.name)
    volume = stored.value if stored and stored.value.stack == record.stack else None
    own = [problem for problem in problems if problem.is_about(record.stack, record.name)]
    usage, newest = snapshot.volume_relations.usage, volume and record.newest_of(volume.id)
    members = find_members(snapshot.state, volume, usage) if volume else []
    uncovered = list_uncovered_data(snapshot.state, usage, volume) if volume else []
    uncovered += (member.name for member in (find_left_out(snapshot.state, newest, members) if newest else ()))
    latest = record.latest_for(volume.id if volume else None)
    test = record.last_test_of(volume.id) if volume else latest and record.last_test_of(record.owner_of(latest))
    states = {
        "restoring": record.pending_restore or record.restore_operation,
        "running": record.run,
        "requested": record.request,
        "testing": is_being_tested(snapshot.state, record),
        "removed": volume is None,
        "overdue": any(problem.is_overdue for problem in own),
        "failed": own and (record.error or record.restore_error or (test and test.error)),
        "suspect": own,
        "partial": newest and uncovered,
        "ok": newest,
    }
    repository = repositories_of(snapshot.state).get(record.backups[-1].repository) if record.backups else None
    cluster_state = "saved"
    if repository and repository.value.state_outdated_at:
        cluster_state = "failed" if repository.value.state_error else "saving"
    return VolumeBackupsView.from_sources(
        record,
        cluster_state=cluster_state,
        group=[member.name for member in members] or [record.name],
        uncovered=uncovered,
        latest=latest.id if latest else "",
        unrelated=[backup.id for backup in record.backups if volume and record.owner_of(backup) != volume.id],
        volume=record.name,
        schedule=volume.options.backup.schedule if volume and volume.options.backup else "",
        state=next((state for state, holds in states.items() if holds), "none"),
        problem="; ".join(problem.message for problem in own),
        backups=[build_backup_view(snapshot, backup) for backup in record.backups],
        last_test=test and RestoreTestView.from_sources(test),
    )


@routes.post("/v1/volume-backups/{volume}", body=BackupRunRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def request_backup(request: web.Request) -> web.Response:
    """Back up a volume and its placement group as soon as possible. Their services may be frozen briefly."""
    await catch_up_with_leader(request.app[PEER])
    _authorize(request, request.app[PEER].consensus.replica.state, Permission.DEPLOY)
    name, wanted = request.match_info["volume"], await parse_body(request, BackupRunRequest)

    def build(state: ClusterState) -> Transaction:
        _authorize(request, state, Permission.DEPLOY)
        return build_backup_request(state, name, BackupRequest(**dict(wanted)), time.time())

    return await commit_and_respond(request, build)


@routes.post("/v1/volume-backups/{volume}/restore", body=BackupRestoreRequest, returns=BackupRestoreReply)
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def restore_backup(request: web.Request) -> web.Response:
    """Start to restore a backup: into a new volume, or in place of its group's content, which is kept as snapshots."""
    await catch_up_with_leader(request.app[PEER])
    _authorize(request, request.app[PEER].consensus.replica.state, Permission.DEPLOY)
    name, wanted = request.match_info["volume"], await parse_body(request, BackupRestoreRequest)
    started: dict[str, str] = {}

    def build(state: ClusterState) -> Transaction:
        _authorize(request, state, Permission.DEPLOY)
        node = find_stored_node(state, wanted.node).value.id if wanted.node else NO_NODE
        situation = request.app[PEER].take_snapshot().reconcile_input
        backup = require_backup(state, name, wanted.backup)[1]
        if wanted.name:
            restore = build_restore_as(situation, name, backup.id, wanted.name, node)
            if "~" in wanted.name or not may_create_volume(
                state, principal_of(request), restore.operation.stack, wanted.name
            ):
                raise web.HTTPForbidden(
                    text=f"choose a name that begins with '{restore.operation.stack}_' and has no '~'"
                )
        else:
            restore = build_backup_restore(situation, name, backup.id, node)
        started.update(operation=restore.operation.id, backup=backup.id)
        return restore.transaction

    revision, _ = await commit_or_plan(request, build)
    return json_response(BackupRestoreReply(revision=revision, **started), revision)


@routes.post("/v1/volume-backups/{volume}/test", body=BackupTestRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def request_test(request: web.Request) -> web.Response:
    """Restore a backup into an isolated copy of its stack, and start the services that use it there."""
    await catch_up_with_leader(request.app[PEER])
    _authorize(request, request.app[PEER].consensus.replica.state, Permission.DEPLOY)
    name, chosen = request.match_info["volume"], await parse_body(request, BackupTestRequest)

    def build(state: ClusterState) -> Transaction:
        _authorize(request, state, Permission.DEPLOY)
        return build_test_request(request.app[PEER].take_snapshot().reconcile_input, name, chosen.backup)

    return await commit_and_respond(request, build)


@routes.delete("/v1/volume-backups/{volume}/backups/{backup}")
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def remove_backup(request: web.Request) -> web.Response:
    """Delete a backup, with those of the other volumes of its set."""
    await catch_up_with_leader(request.app[PEER])

    def build(state: ClusterState) -> Transaction:
        _authorize(request, state, Permission.DEPLOY)
        return build_backup_removal(state, request.match_info["volume"], request.match_info["backup"], time.time())

    return await commit_and_respond(request, build)


@routes.post("/v1/volume-backups/{volume}/download", body=BackupDownloadRequest, returns=contracts.SESSION)
@requires_permission(Permission.EXEC, PermissionScope.FILTERED)
async def download_backup(request: web.Request) -> web.Response:
    """Stream a backup's dump, one of its files, or one of its directories as a tar archive."""
    from swarmlet.volumes.backup.repositories import DUMP_FILE, open_volume_repository

    peer, name = request.app[PEER], request.match_info["volume"]
    await catch_up_with_leader(peer)
    _authorize(request, state := peer.consensus.replica.state, Permission.EXEC)
    check_upgrade(request)
    chosen = await parse_body(request, BackupDownloadRequest)
    record, backup = require_backup(state, name, chosen.backup)
    check_readable(peer.take_snapshot().reconcile_input, name, backup)
    if backup.method.is_dump and chosen.path:
        raise web.HTTPBadRequest(text=f"backup {backup.id} is a dump, which has no paths: download all of it")
    path = DUMP_FILE if backup.method.is_dump else f"data{normpath('/' + chosen.path.lstrip('/'))}".rstrip("/")
    access = decrypt_access(state, peer.vault, require_repository(state, backup.repository).value)

    async def send(client: Channel) -> None:
        async with open_volume_repository(
            request.app[NETWORK], access, record, backup.repository, backup.node
        ) as restic:
            await restic.read_stream(backup.id, path, partial(send_output, client))

    return await run_transfer(request, f"download of backup {backup.id} of {name}", send)


def _authorize(request: web.Request, state: ClusterState, permission: Permission) -> None:
    """Require a permission in the stack of the path's volume, which may have been removed."""
    name = request.match_info["volume"]
    owner = state.volumes.get(name) or records_of(state).get(name)
    check_volume_permission(principal_of(request), permission, name, owner.value.stack if owner else None)


@routes.post("/v1/stack-restores/{stack}", body=StackRestoreRequest, returns=StackRestoreReply)
@requires_permission(Permission.ADMINISTER)
async def restore_stack(request: web.Request) -> web.Response:
    """Deploy a stack as it was saved in a repository, and start to restore its volumes."""
    from swarmlet.api.resources.stack_restore import restore_stack

    reply = await restore_stack(request, await parse_body(request, StackRestoreRequest))
    return json_response(reply, reply.revision)


@routes.get_view("/v1/backup-repositories")
@requires_permission(Permission.READ)
def list_repositories(snapshot: ClusterSnapshot, _request: web.Request) -> list[RepositoryView]:
    """List the backup repositories."""
    return [RepositoryView.from_sources(stored.value) for _, stored in sorted(repositories_of(snapshot.state).items())]


@routes.put("/v1/backup-repositories/{repository}", body=RepositoryRequest)
@requires_permission(Permission.ADMINISTER)
async def set_repository(request: web.Request) -> web.Response:
    """Add a repository, or change its location or credentials. The responding voter tries them first."""
    peer, name = request.app[PEER], request.match_info["repository"]
    wanted = (await parse_body(request, RepositoryRequest)).access
    if not re.fullmatch(REPOSITORY_NAME_PATTERN, name):
        raise web.HTTPBadRequest(text="a repository's name has only lower-case letters, digits, - and _")
    if not re.fullmatch(REPOSITORY_URL_PATTERN, wanted.url, re.ASCII):
        raise web.HTTPBadRequest(text=f"the URL must be s3:HOST/BUCKET, sftp://USER@HOST//PATH, /PATH or {NODES_URL}")
    if 0 < len(wanted.password) < PASSWORD_CHARACTERS_MIN:
        raise web.HTTPBadRequest(text=f"the password must have at least {PASSWORD_CHARACTERS_MIN} random characters")
    generated = new_password()

    async def build(state: ClusterState) -> Transaction:
        stored = repositories_of(state).get(name)
        is_readable = stored is not None and not peer.vault.is_data_key_missing(state, stored.value.access)
        former = decrypt_access(state, peer.vault, stored.value).password if stored and is_readable else ""
        if stored is None and len(repositories_of(state)) >= REPOSITORIES_MAX:
            raise refuse(name, f"there are {REPOSITORIES_MAX} repositories already: remove one")
        if is_used := bool(stored and has_backups(state, name)):
            if former and wanted.password not in ("", former):
                raise refuse(name, f"the backups in repository {name} need its present password: use another name")
            if stored and wanted.url != stored.value.url and not wanted.url.startswith(("s3:", "sftp:")):
                raise refuse(name, f"repository {name} has backups at {stored.value.url}: use another name")
        access = wanted.model_copy(update={"password": wanted.password or former or generated})
        is_exported = bool(wanted.password or (former and stored and stored.value.is_password_exported))
        has_states = not is_dry_run(request) and await _check_access(access, is_single_node=len(state.nodes) == 1)
        # The states in a new location are another cluster's, unless this one's backups were moved there.
        is_known = stored is not None and (is_used or stored.value.url == access.url)
        is_read_only = stored.value.is_read_only if stored and is_known else has_states
        return build_repository(
            state, peer.vault, name, access, is_password_exported=is_exported, is_read_only=is_read_only
        )

    await catch_up_with_leader(peer)
    revision, _ = await commit_or_plan(request, build)
    return json_response(WriteReply(revision=revision), revision)


async def _check_access(access: RepositoryAccess, *, is_single_node: bool) -> bool:
    """Open or create a repository, and return whether a cluster has saved its state there."""
    from swarmlet.volumes.backup.restic import locate, open_restic

    if access.url == NODES_URL:
        return False
    if access.url.startswith("/") and not await asyncio.to_thread(Path(access.url).is_dir):
        if is_single_node:
            raise BackupFailed(f"{access.url} is not a directory on the node: mount its disk, or create it")
        return False  # only the nodes with data need it
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S), open_restic(locate(access, STATE_PATH)) as restic:
            await restic.ensure_exists()
            return bool(await restic.list_snapshots())
    except TimeoutError:
        raise BackupFailed(f"{access.url} did not respond within {CHECK_TIMEOUT_S:g} s") from None
    except BackupFailed as error:
        hint = ": it has backups already, so pass its --password-file" if "wrong password" in str(error) else ""
        raise BackupFailed(f"{access.url} cannot be used{hint or f': {error}'}") from None


@routes.post("/v1/backup-repositories/{repository}/take-over")
@requires_permission(Permission.ADMINISTER)
async def take_over_repository(request: web.Request) -> web.Response:
    """Let this cluster write to a read-only repository, and delete expired backups there."""
    name = request.match_info["repository"]
    return await commit_and_respond(
        request,
        lambda state: require_repository(state, name).build_update(
            f"take over backup repository {name}", is_read_only=False
        ),
    )


@routes.post("/v1/backup-repositories/{repository}/password", returns=PasswordView)
@requires_permission(Permission.ADMINISTER)
async def export_password(request: web.Request) -> web.Response:
    """Return a repository's main password, and record that it is known outside the cluster."""
    peer, name = request.app[PEER], request.match_info["repository"]

    def build(state: ClusterState) -> Transaction:
        step = require_repository(state, name).build_update(is_password_exported=True)
        return replace(step, reason=f"export the password of backup repository {name}")

    revision, _ = await commit_or_plan(request, build)
    state = peer.consensus.replica.state
    password = decrypt_access(state, peer.vault, require_repository(state, name).value).password
    return json_response(PasswordView(password=password), revision)


@routes.delete("/v1/backup-repositories/{repository}")
@requires_permission(Permission.ADMINISTER)
async def remove_repository(request: web.Request) -> web.Response:
    """Forget a repository, its password and the backups in it. Its files are not deleted."""
    name = request.match_info["repository"]
    return await commit_and_respond(request, lambda state: build_repository_removal(state, name))
