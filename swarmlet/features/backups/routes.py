"""Routes for volume backups. Only admins may set repositories, whose password opens the whole cluster's data."""

import asyncio
import re
from functools import partial
from pathlib import Path
from posixpath import normpath

from aiohttp import web
from msgspec.structs import replace

from swarmlet._util import strict_paths
from swarmlet._util.channel import Channel
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.session_transfers import run_transfer, send_output
from swarmlet.features.backups import endpoints
from swarmlet.features.backups.core.access import STATE_PATH
from swarmlet.features.backups.core.methods import BackupFailed, find_members, list_uncovered_data
from swarmlet.features.backups.core.requests import (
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
from swarmlet.features.backups.keys import build_repository, decrypt_access, new_password
from swarmlet.features.backups.schema import (
    BackupDownloadRequest,
    BackupRestoreReply,
    BackupRestoreRequest,
    BackupRunRequest,
    BackupTestRequest,
    PasswordView,
    RepositoryRequest,
    RepositoryView,
    StackRestoreReply,
    StackRestoreRequest,
    VolumeBackupsView,
)
from swarmlet.features.volumes.backup_schema import RestoreTestView
from swarmlet.features.volumes.core.requests import require_volume
from swarmlet.features.volumes.protection.problems import BackupProblem, find_problems
from swarmlet.features.volumes.protection.records import (
    find_left_out,
    has_backups,
    is_being_tested,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.features.volumes.views import build_backup_view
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
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.admission.tenancy import may_create_volume
from swarmlet.workloads.controllers.nodes.commands import find_stored_node

REPOSITORIES_MAX = 16
PASSWORD_CHARACTERS_MIN = 32
"""The main password must resist offline guessing, since worker nodes receive passwords that are derived from it."""
CHECK_TIMEOUT_S = 45.0
URL_FORMS = f"s3:HOST/BUCKET, s3:http://HOST:PORT/BUCKET, sftp://USER@HOST//PATH, /PATH or {NODES_URL}"
routes = Routes()


@routes.view(endpoints.LIST_VOLUME_BACKUPS)
def list_volume_backups(snapshot: ClusterSnapshot, _call: Call) -> list[VolumeBackupsView]:
    """List the volumes that have backups or a backup policy, including removed ones."""
    problems = list(find_problems(snapshot.state, snapshot.now))
    views = []
    for _, stored in sorted(records_of(snapshot.state).items()):
        views.append(_build_view(snapshot, stored.value, problems))
    return views


@routes.view(endpoints.GET_VOLUME_BACKUPS)
def get_volume_backups(snapshot: ClusterSnapshot, call: Call) -> VolumeBackupsView:
    """List a volume's backups."""
    state = snapshot.state
    name = call.path["volume"]
    # The record of a removed volume remains, so that its backups can still be listed.
    if name in state.volumes or name not in records_of(state):
        volume = require_volume(state, name)
        record = record_of(state, volume) or VolumeBackups(name=name, stack=volume.stack, created_at=0)
    else:
        record = records_of(state)[name].value
    return _build_view(snapshot, record, list(find_problems(state, snapshot.now)))


def _build_view(snapshot: ClusterSnapshot, record: VolumeBackups, problems: list[BackupProblem]) -> VolumeBackupsView:
    """Build the API view of one volume's backups. The volume itself may have been removed."""
    stored = snapshot.state.volumes.get(record.name)
    volume = stored.value if stored and stored.value.stack == record.stack else None
    own_problems = [problem for problem in problems if problem.is_about(record.stack, record.name)]
    usage = snapshot.volume_relations.usage
    newest = volume and record.newest_of(volume.id)  # the newest backup of the volume that exists now
    group_volumes = find_members(snapshot.state, volume, usage) if volume else []
    # List the data that the newest backup lacks: unmanaged volumes, and volumes that joined the group after it.
    uncovered = list_uncovered_data(snapshot.state, usage, volume) if volume else []
    if newest:
        for member in find_left_out(snapshot.state, newest, group_volumes):
            uncovered.append(member.name)
    # The backup that a user gets by asking for "latest". It may also be that of a removed volume.
    latest = record.latest_for(volume.id if volume else None)
    test = None
    if volume:
        test = record.last_test_of(volume.id)
    elif latest:  # the volume was removed, so show the test of the volume that had the latest backup
        test = record.last_test_of(record.owner_of(latest))

    # The view shows the first state whose condition is true.
    condition_by_state = {
        "restoring": record.pending_restore or record.restore_operation,
        "running": record.run,
        "requested": record.request,
        "testing": is_being_tested(snapshot.state, record),
        "removed": volume is None,
        "overdue": any(problem.is_overdue for problem in own_problems),
        "failed": own_problems and (record.error or record.restore_error or (test and test.error)),
        "suspect": own_problems,
        "partial": newest and uncovered,
        "ok": newest,
    }

    # Report whether the cluster state has been saved since the newest backup, into that backup's repository.
    repository = repositories_of(snapshot.state).get(record.backups[-1].repository) if record.backups else None
    if repository and repository.value.state_outdated_at:
        cluster_state = "failed" if repository.value.state_error else "saving"
    else:
        cluster_state = "saved"

    return VolumeBackupsView.from_sources(
        record,
        cluster_state=cluster_state,
        group=[member.name for member in group_volumes] or [record.name],
        uncovered=uncovered,
        latest=latest.id if latest else "",
        unrelated=[backup.id for backup in record.backups if volume and record.owner_of(backup) != volume.id],
        missing=list(record.missing),
        volume=record.name,
        schedule=volume.options.backup.schedule if volume and volume.options.backup else "",
        state=next((state for state, applies in condition_by_state.items() if applies), "none"),
        problem="; ".join(problem.message for problem in own_problems),
        backups=[build_backup_view(snapshot, backup) for backup in record.backups],
        last_test=test and RestoreTestView.from_sources(test),
    )


@routes.handle(endpoints.REQUEST_BACKUP)
async def request_backup(call: Call[BackupRunRequest]) -> WriteReply:
    """Back up a volume and its placement group as soon as possible. Their services may be frozen briefly."""
    await call.catch_up()
    name = call.path["volume"]
    request = call.body

    def build(state: ClusterState) -> Transaction:
        return build_backup_request(state, name, BackupRequest(**dict(request)), call.now())

    return await call.commit(build)


@routes.handle(endpoints.RESTORE_BACKUP)
async def restore_backup(call: Call[BackupRestoreRequest]) -> BackupRestoreReply:
    """Start to restore a backup: into a new volume, or in place of its group's content, which is kept as snapshots."""
    await call.catch_up()
    name = call.path["volume"]
    request = call.body
    reply_fields: dict[str, str] = {}  # filled by `build`, which `commit` calls again after a conflict

    def build(state: ClusterState) -> Transaction:
        node = find_stored_node(state, request.node).value.id if request.node else NO_NODE
        inputs = call.agent.take_snapshot().reconcile_input
        _, backup = require_backup(state, name, request.backup)
        if request.name:
            restore = build_restore_as(inputs, name, backup.id, request.name, node)
            stack = restore.operation.stack
            # Names with `~` are reserved for the volumes that a deploy generates, such as anonymous ones.
            if "~" in request.name or not may_create_volume(state, call.principal, stack, request.name):
                raise web.HTTPForbidden(text=f"choose a name that begins with '{stack}_' and has no '~'")
        else:
            restore = build_backup_restore(inputs, name, backup.id, node)
        reply_fields.update(operation=restore.operation.id, backup=backup.id)
        return restore.transaction

    await call.commit(build)
    return BackupRestoreReply(revision=call.revision, **reply_fields)


@routes.handle(endpoints.TEST_BACKUP)
async def request_test(call: Call[BackupTestRequest]) -> WriteReply:
    """Restore a backup into an isolated copy of its stack, and start the services that use it there."""
    await call.catch_up()
    name = call.path["volume"]
    request = call.body

    def build(state: ClusterState) -> Transaction:
        return build_test_request(call.agent.take_snapshot().reconcile_input, name, request.backup)

    return await call.commit(build)


@routes.handle(endpoints.REMOVE_BACKUP)
async def remove_backup(call: Call) -> WriteReply:
    """Delete a backup, with those of the other volumes of its set."""
    await call.catch_up()

    def build(state: ClusterState) -> Transaction:
        return build_backup_removal(state, call.path["volume"], call.path["backup"], call.now())

    return await call.commit(build)


@routes.handle(endpoints.DOWNLOAD_BACKUP)
async def download_backup(call: Call[BackupDownloadRequest]) -> web.Response:
    """Stream a backup's dump, one of its files, or one of its directories as a tar archive."""
    from swarmlet.features.backups.repositories import DUMP_FILE, open_volume_repository

    agent = call.agent
    name = call.path["volume"]
    await call.catch_up()
    state = call.state
    request = call.body
    record, backup = require_backup(state, name, request.backup)
    check_readable(agent.take_snapshot().reconcile_input, name, backup)

    if backup.method.is_dump and request.path:
        raise web.HTTPBadRequest(text=f"backup {backup.id} is a dump, which has no paths: download all of it")
    # A backup holds either one dump file, or the volume's files under /data.
    if backup.method.is_dump:
        path = DUMP_FILE
    else:
        path_in_volume = normpath("/" + request.path.lstrip("/"))  # this removes any `..`
        path = f"data{path_in_volume}".rstrip("/")
    access = decrypt_access(state, agent.vault, require_repository(state, backup.repository).value)

    async def send(client: Channel) -> None:
        async with open_volume_repository(
            call.request.app[NETWORK], agent.outbound, access, record, backup.repository, backup.node
        ) as restic:
            await restic.read_stream(backup.id, path, partial(send_output, client))

    return await run_transfer(call, f"download of backup {backup.id} of {name}", send)


@routes.handle(endpoints.RESTORE_STACK)
async def restore_stack(call: Call[StackRestoreRequest]) -> StackRestoreReply:
    """Deploy a stack as it was saved in a repository, and start to restore its volumes."""
    from swarmlet.features.backups.stack_restore import restore_stack

    return await restore_stack(call, call.body)


@routes.view(endpoints.LIST_REPOSITORIES)
def list_repositories(snapshot: ClusterSnapshot, _call: Call) -> list[RepositoryView]:
    """List the backup repositories."""
    views = []
    for _, stored in sorted(repositories_of(snapshot.state).items()):
        views.append(RepositoryView.from_sources(stored.value))
    return views


@routes.handle(endpoints.SET_REPOSITORY)
async def set_repository(call: Call[RepositoryRequest]) -> WriteReply:
    """Add a repository, or change its location or credentials. The responding voter tries them first."""
    agent = call.agent
    name = call.path["repository"]
    requested = call.body.access
    if not re.fullmatch(REPOSITORY_NAME_PATTERN, name):
        raise web.HTTPBadRequest(text="a repository's name has only lower-case letters, digits, - and _")
    if not re.fullmatch(REPOSITORY_URL_PATTERN, requested.url, re.ASCII):
        raise web.HTTPBadRequest(text=f"the URL must be {URL_FORMS}")
    if requested.password and len(requested.password) < PASSWORD_CHARACTERS_MIN:
        raise web.HTTPBadRequest(text=f"the password must have at least {PASSWORD_CHARACTERS_MIN} random characters")
    generated_password = new_password()

    async def build(state: ClusterState) -> Transaction:
        stored = repositories_of(state).get(name)
        is_readable = stored is not None and not agent.vault.is_data_key_missing(state, stored.value.access)
        former_password = decrypt_access(state, agent.vault, stored.value).password if stored and is_readable else ""
        if stored is None and len(repositories_of(state)) >= REPOSITORIES_MAX:
            raise refuse(name, f"there are {REPOSITORIES_MAX} repositories already: remove one")

        # A repository that holds backups must keep its password. Its URL may change only to S3 or SFTP, and the backups
        # are then assumed to have been moved there.
        holds_backups = bool(stored and has_backups(state, name))
        if holds_backups:
            if former_password and requested.password not in ("", former_password):
                raise refuse(name, f"the backups in repository {name} need its present password: use another name")
            if stored and requested.url != stored.value.url and not requested.url.startswith(("s3:", "sftp:")):
                raise refuse(name, f"repository {name} has backups at {stored.value.url}: use another name")

        # Try the credentials before storing them.
        access = requested.model_copy(update={"password": requested.password or former_password or generated_password})
        is_password_known_to_user = bool(
            requested.password or (former_password and stored and stored.value.is_password_exported)
        )
        outbound = call.agent.outbound
        is_single_node = len(state.nodes) == 1
        # The check raises if the credentials fail. A dry run skips it, because it may create the repository.
        holds_saved_states = not call.is_dry_run and await _check_access(
            outbound, access, is_single_node=is_single_node
        )

        # The location is the repository's own if its URL is unchanged, or if its backups were moved there.
        if stored and (holds_backups or stored.value.url == access.url):
            is_read_only = stored.value.is_read_only
        else:
            is_read_only = holds_saved_states  # at a new location, saved states belong to another cluster
        return build_repository(
            state, agent.vault, name, access, is_password_exported=is_password_known_to_user, is_read_only=is_read_only
        )

    await call.catch_up()
    return await call.commit(build)


async def _check_access(outbound: OutboundRules, access: RepositoryAccess, *, is_single_node: bool) -> bool:
    """Open or create a repository, and return whether a cluster has saved its state there."""
    from swarmlet.features.backups.restic import locate, open_restic

    if access.url == NODES_URL:  # this cluster's own nodes store the repository, so there is nothing to open
        return False
    if access.url.startswith("/") and not await asyncio.to_thread(strict_paths.is_dir, Path(access.url)):
        if is_single_node:
            raise BackupFailed(f"{access.url} is not a directory on the node: mount its disk, or create it")
        return False  # the directory must exist only on the nodes whose volumes are backed up
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S), open_restic(outbound, locate(access, STATE_PATH)) as restic:
            await restic.ensure_exists()
            return bool(await restic.list_snapshots())
    except TimeoutError:
        raise BackupFailed(f"{access.url} did not respond within {CHECK_TIMEOUT_S:g} s") from None
    except BackupFailed as error:
        remedy = "it has backups already, so pass its --password-file"
        cause = remedy if "wrong password" in str(error) else str(error)
        raise BackupFailed(f"{access.url} cannot be used: {cause}") from None


@routes.handle(endpoints.TAKE_OVER_REPOSITORY)
async def take_over_repository(call: Call) -> WriteReply:
    """Let this cluster write to a read-only repository, and delete expired backups there."""
    name = call.path["repository"]
    return await call.commit(
        lambda state: require_repository(state, name).build_update(
            f"take over backup repository {name}", is_read_only=False
        )
    )


@routes.handle(endpoints.EXPORT_REPOSITORY_PASSWORD)
async def export_password(call: Call) -> PasswordView:
    """Return a repository's main password, and record that it is known outside the cluster."""
    agent = call.agent
    name = call.path["repository"]

    def build(state: ClusterState) -> Transaction:
        step = require_repository(state, name).build_update(is_password_exported=True)
        return replace(step, reason=f"export the password of backup repository {name}")

    await call.commit(build)
    state = agent.consensus.replica.state
    password = decrypt_access(state, agent.vault, require_repository(state, name).value).password
    return PasswordView(password=password)


@routes.handle(endpoints.REMOVE_REPOSITORY)
async def remove_repository(call: Call) -> WriteReply:
    """Forget a repository, its password and the backups in it. Its files are not deleted."""
    name = call.path["repository"]
    return await call.commit(lambda state: build_repository_removal(state, name))
