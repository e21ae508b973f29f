"""Send a project's relative paths with its deploy, and say what was really sent and delivered."""

import posixpath
import shlex
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmlet.api.schema.stacks import DeliveryView, DeployReply, DeployRequest, SentPathView
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.deployments.endpoints import DEPLOY_STACK
from swarmlet.features.images.commands.progress import show_layer_progress
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.bundles import Bundle, OriginKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.volumes import Delivery
from swarmlet.model.warnings import WarningKind, format_warning

UPLOAD_ROUNDS_MAX = 3
CONFLICTS_SHOWN_MAX = 10


def deploy_with_uploads(client: ApiClient, stack: str, request: DeployRequest) -> DeployReply:
    """Deploy a stack, uploading the relative paths that the agent asks for into `request`."""
    # A bundle is the packed content of one relative path. While the agent lacks any, it commits nothing and names them.
    for _ in range(UPLOAD_ROUNDS_MAX):
        reply = client.call(DEPLOY_STACK, stack, body=request)
        if not reply.missing_bundles:
            return reply
        from swarmlet.features.projects.commands.bundle_transfers import upload_bundle

        with show_layer_progress() as progress:
            for key, salt in reply.missing_bundles.items():
                outline = request.bundles.get(key, Bundle()).outline
                is_commit = outline is not None and outline.origin_kind is OriginKind.COMMIT
                folder = Path(request.folder)
                request.bundles[key] = upload_bundle(client, stack, folder, key, salt, progress, is_commit=is_commit)
    raise ActionFailed("NotUploaded", "the cluster keeps asking for the mounted files: see 'swarmlet status'")


def report_deliveries(reply: DeployReply, deliveries: Iterable[DeliveryView]) -> list[str]:
    """Print what a finished deploy has changed in volumes, and return the paths that are not fully delivered."""
    # A delivery is the result of merging a sent directory into its volume.
    paths = {path.volume: path for path in reply.sent_paths}
    incomplete = [path.path for path in reply.sent_paths if path.problem]
    for delivery in deliveries:
        if delivery.volume not in paths:
            continue
        path = paths[delivery.volume]
        result = delivery.result
        is_from_this_deploy = delivery.revision > reply.revision  # it was recorded after the deploy's commit
        if path.is_changed and is_from_this_deploy:
            _report(f"  {path.path}: {result.added} added, {result.updated} updated, {result.deleted} deleted")
        if _warn_about_undelivered(path, result):
            incomplete.append(path.path)
    return incomplete


@contextmanager
def report_conflicts_on_failure(client: ApiClient, stack: str, reply: DeployReply) -> Iterator[None]:
    """Name the conflicts if the wait for a deploy fails, since they may be the cause."""
    try:
        yield
    except SwarmletError:
        paths = {path.volume: path for path in reply.sent_paths if path.volume}
        with suppress(SwarmletError):
            deliveries = client.call(GET_STACK, stack).deliveries if paths else []
            for delivery in deliveries:
                if delivery.volume in paths:
                    _warn_about_undelivered(paths[delivery.volume], delivery.result)
        raise


def _warn_about_undelivered(path: SentPathView, result: Delivery) -> bool:
    """Print a warning if a volume has not taken all changes, and return whether there was one."""
    remove_command = f"swarmlet run --no-deps --entrypoint rm {path.service}"
    next_step = "then deploy again, or restart the service if that changes nothing"
    if result.conflicts:
        names = format_name_list(result.conflicts, CONFLICTS_SHOWN_MAX, total_count=result.conflict_count)
        remote_file = shlex.quote(posixpath.join(path.target, result.conflicts[0]))
        local_file = shlex.quote(posixpath.join(path.path, result.conflicts[0]))
        text = f"{path.path}: you and a service have both changed {names}; the service's version is kept"
        _report(format_warning(WarningKind.FILE_CONFLICT.describe(text)))
        _report(f"  to use yours: {remove_command} {remote_file}; {next_step}")
        _report(f"  to keep it: swarmlet task cp {path.service}:{remote_file} {local_file}; then deploy")
    return bool(result.conflicts)


def _report(line: str) -> None:
    print(escape_unprintable(line), file=sys.stderr)
