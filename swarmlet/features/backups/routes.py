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
from swarmlet.errors import Remedy
from swarmlet.features.backup_records.problems import find_problems
from swarmlet.features.backup_records.records import (
    has_backups,
    list_stack_records,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.features.backup_records.schedules import can_store_on_nodes
from swarmlet.features.backups import endpoints
from swarmlet.features.backups.core.access import STATE_PATH, derive_password_id
from swarmlet.features.backups.core.losses import (
    describe_repository_loss,
    list_backup_losses,
    list_backup_restore_losses,
    require_exported_password,
)
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.requests import (
    build_backup_removal,
    build_backup_request,
    build_backup_restore,
    build_repository_removal,
    build_restore_as,
    build_test_request,
    refuse,
    require_backup,
    require_readable_copy,
    require_repository,
    require_set,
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
    StackBackupsView,
    VolumeBackupsView,
)
from swarmlet.features.backups.views import build_stack_view, build_volume_view
from swarmlet.features.volumes.core.requests import find_repeated_restore, require_volume
from swarmlet.model.backups import (
    NODES_URL,
    REPOSITORY_NAME_PATTERN,
    REPOSITORY_URL_PATTERN,
    BackupRequest,
    RepositoryAccess,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import STACKS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.admission.refusals import not_found_error
from swarmlet.workloads.admission.tenancy import may_create_volume
from swarmlet.workloads.controllers.nodes.commands import find_stored_node

REPOSITORIES_MAX = 16
PASSWORD_CHARACTERS_MIN = 32
"""The main password must resist offline guessing, since worker nodes receive passwords that are derived from it."""
CHECK_TIMEOUT_S = 45.0
PLAIN_HTTP_ERROR = "server gave HTTP response to HTTPS client"
URL_FORMS = f"s3:HOST/BUCKET, s3:http://HOST:PORT/BUCKET, sftp://USER@HOST//PATH, /PATH or {NODES_URL}"
routes = Routes()


@routes.view(endpoints.LIST_STACK_BACKUPS)
def list_stack_backups(snapshot: ClusterSnapshot, _call: Call) -> list[StackBackupsView]:
    """List the stacks that have backups, including removed ones, and the production stacks that have volumes."""
    state = snapshot.state
    problems = list(find_problems(state, snapshot.now))
    stacks = {stored.value.stack for stored in state.volumes.values() if not state.is_copy(stored.value.stack)}
    stacks.update(stored.value.stack for stored in records_of(state).values())
    return [build_stack_view(snapshot, stack, problems) for stack in sorted(stacks)]


@routes.view(endpoints.GET_STACK_BACKUPS)
def get_stack_backups(snapshot: ClusterSnapshot, call: Call) -> StackBackupsView:
    """List a stack's backups."""
    stack = _require_known_stack(snapshot.state, call.path["stack"])
    return build_stack_view(snapshot, stack, list(find_problems(snapshot.state, snapshot.now)))


def _require_known_stack(state: ClusterState, name: str) -> StackName:
    """Return the name of a stack that is deployed, or has volumes or backups."""
    stack = StackName(name)
    if stack not in state.stacks and not state.volumes_of_stack(stack) and not list_stack_records(state, stack):
        raise not_found_error("stack", STACKS + stack, stack, sorted(state.stacks))
    return stack


@routes.view(endpoints.LIST_VOLUME_BACKUPS)
def list_volume_backups(snapshot: ClusterSnapshot, _call: Call) -> list[VolumeBackupsView]:
    """List the volumes that have backups or are scheduled for one, including removed ones."""
    problems = list(find_problems(snapshot.state, snapshot.now))
    records = [stored.value for _, stored in sorted(records_of(snapshot.state).items())]
    stacks = {record.stack for record in records}
    stack_views = {stack: build_stack_view(snapshot, stack, problems) for stack in stacks}
    return [build_volume_view(snapshot, record, problems, stack_views[record.stack]) for record in records]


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
    problems = list(find_problems(state, snapshot.now))
    return build_volume_view(snapshot, record, problems, build_stack_view(snapshot, record.stack, problems))


@routes.handle(endpoints.REQUEST_BACKUP)
async def request_backup(call: Call[BackupRunRequest]) -> WriteReply:
    """Back up all of a stack's volumes as soon as possible. Their services may be frozen briefly."""
    await call.catch_up()
    request = BackupRequest(repository=call.body.repository, is_tested=call.body.is_tested)

    def build(state: ClusterState) -> Transaction:
        stack = _require_known_stack(state, call.path["stack"])
        return build_backup_request(state, stack, request, call.now(), call.body.volume)

    return await call.commit(build)


@routes.handle(endpoints.RESTORE_BACKUP)
async def restore_backup(call: Call[BackupRestoreRequest]) -> BackupRestoreReply:
    """Start to restore a backup: into a new volume, or in place of its group's content, which is kept as snapshots."""
    await call.catch_up()
    name = call.path["volume"]
    request = call.body
    replies = list[BackupRestoreReply]()  # `commit` calls `build` again after a conflict, so the last one counts

    def build(state: ClusterState) -> Transaction:
        node = find_stored_node(state, request.node).value.id if request.node else NO_NODE
        inputs = call.agent.take_snapshot().reconcile_input
        record, backup = require_backup(state, name, request.backup)
        repeat = find_repeated_restore(inputs, request.name or name, backup.id, again=request.again)
        if repeat is not None and repeat.stack == record.stack:
            replies.append(BackupRestoreReply(revision=0, operation=repeat.id, backup=backup.id, is_repeat=True))
            call.declare_losses([])
            return Transaction((), ())
        if request.name:
            restore = build_restore_as(inputs, name, backup.id, request.name, node)
            stack = restore.operation.stack
            # Names with `~` are reserved for the volumes that a deploy generates, such as anonymous ones.
            if "~" in request.name or not may_create_volume(state, call.principal, stack, request.name):
                raise web.HTTPForbidden(text=f"choose a name that begins with '{stack}_' and has no '~'")
            call.declare_losses([])
        else:
            # Data on a node that is away is an only copy, which `declare_losses` gives up only by force.
            restore = build_backup_restore(inputs, name, backup.id, node, force=True)
            losses = list_backup_restore_losses(inputs, record, backup, restore.operation)
            call.declare_losses(losses, is_forced=request.force)
        replies.append(BackupRestoreReply(revision=0, operation=restore.operation.id, backup=backup.id))
        return restore.transaction

    await call.commit(build)
    return replies[-1].model_copy(update={"revision": call.revision})


@routes.handle(endpoints.TEST_BACKUP)
async def request_test(call: Call[BackupTestRequest]) -> WriteReply:
    """Restore a backup into an isolated copy of its stack, and start the services that use it there."""
    await call.catch_up()
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        return build_test_request(call.agent.take_snapshot().reconcile_input, stack, call.body.backup)

    return await call.commit(build)


@routes.handle(endpoints.REMOVE_BACKUP)
async def remove_backup(call: Call) -> WriteReply:
    """Delete one backup of a stack, with all its volumes."""
    await call.catch_up()

    def build(state: ClusterState) -> Transaction:
        stack = StackName(call.path["stack"])
        removal = build_backup_removal(state, stack, call.path["backup"], call.now())
        call.declare_losses(list_backup_losses(state, stack, require_set(state, stack, call.path["backup"]).id))
        return removal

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
    node = require_readable_copy(agent.take_snapshot().reconcile_input, name, backup)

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
            call.request.app[NETWORK], agent.outbound, access, record, backup.repository, node
        ) as restic:
            await restic.is_initialized()
            await restic.read_stream(backup.copies[node], path, partial(send_output, client))

    return await run_transfer(call, f"download of backup {backup.id} of {name}", send)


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

        if stored and stored.value.former_name:
            raise refuse(name, f"repository {name} only keeps earlier automatic backups: use another name")
        if requested.url == NODES_URL and not can_store_on_nodes(state):
            raise refuse(name, "the cluster has no other node to keep backups: choose S3, SFTP or a second disk")

        # A repository that holds backups must keep its password. Its URL may change only to S3 or SFTP, and the backups
        # are then assumed to have been moved there. The automatic repository takes its backups to another name instead.
        holds_backups = bool(stored and not stored.value.is_automatic and has_backups(state, name))
        if holds_backups:
            password_id = await asyncio.to_thread(derive_password_id, requested.password or former_password, name)
            known_id = stored.value.password_id if stored else ""
            if password_id != (known_id or await asyncio.to_thread(derive_password_id, former_password, name)):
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
        # The check raises if the credentials fail.
        holds_saved_states = await _check_access(
            outbound, access, is_single_node=is_single_node, may_create=not call.is_dry_run
        )

        # The location is the repository's own if its URL is unchanged, or if its backups were moved there.
        if stored and (holds_backups or stored.value.url == access.url):
            is_read_only = stored.value.is_read_only
        else:
            is_read_only = holds_saved_states  # at a new location, saved states belong to another cluster
        return await build_repository(
            state, agent.vault, name, access, is_password_exported=is_password_known_to_user, is_read_only=is_read_only
        )

    await call.catch_up()
    return await call.commit(build)


async def _check_access(
    outbound: OutboundRules, access: RepositoryAccess, *, is_single_node: bool, may_create: bool
) -> bool:
    """Open or create a repository, and return whether a cluster has saved its state there."""
    from swarmlet.features.backups.restic import WrongPassword, locate, open_restic

    if access.url == NODES_URL:  # this cluster's own nodes store the repository, so there is nothing to open
        return False
    if access.url.startswith("/") and not await asyncio.to_thread(strict_paths.is_dir, Path(access.url)):
        if is_single_node:
            raise BackupFailed(f"{access.url} is not a directory on the node: mount its disk, or create it")
        return False  # the directory must exist only on the nodes whose volumes are backed up
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S), open_restic(outbound, locate(access, STATE_PATH)) as restic:
            if may_create:
                await restic.ensure_exists()
            elif not await restic.is_initialized():
                return False
            return bool(await restic.list_snapshots())
    except TimeoutError:
        raise BackupFailed(f"{access.url} did not respond within {CHECK_TIMEOUT_S:g} s") from None
    except WrongPassword:
        remedy = Remedy("give its password", "access.password")
        raise BackupFailed(f"{access.url} cannot be used, because it has backups already").with_remedy(remedy) from None
    except BackupFailed as error:
        cause = str(error)
        if PLAIN_HTTP_ERROR in cause and "://" not in access.url:
            cause += f". If the server has no TLS, write s3:http://{access.url.removeprefix('s3:')}"
        raise BackupFailed(f"{access.url} cannot be used: {cause}") from None


@routes.handle(endpoints.TAKE_OVER_REPOSITORY)
async def take_over_repository(call: Call) -> WriteReply:
    """Let this cluster write to a read-only repository, and delete expired backups there."""
    name = call.path["repository"]
    text = f"This cluster will delete expired backups in {name}, also those of another cluster that still uses it."
    loss = Loss(kind=LossKind.BACKUP, subject=name, text=text)
    return await call.commit_losing(
        loss,
        lambda state: require_repository(state, name).build_update(
            f"take over backup repository {name}", is_read_only=False
        ),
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
    vault = call.agent.vault

    def build(state: ClusterState) -> Transaction:
        removal = build_repository_removal(state, name)
        repository = require_repository(state, name).value
        is_password_lost = vault.is_ready(state) and vault.is_data_key_missing(state, repository.access)
        if not is_password_lost:
            require_exported_password(state, repository)
        call.declare_losses([describe_repository_loss(repository)])
        return removal

    return await call.commit(build)
