"""`swarmlet kubernetes migrate` and `unlock`."""

import signal
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.queries import StackQuery
from swarmlet.api.schema import ApiModel
from swarmlet.cli.arguments import build_validated_request, declare_timeout
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import print_result, print_warnings
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.kubernetes.commands.options import (
    AllowUnprotectedOption,
    CertificateIssuerOption,
    IngressClassOption,
    StorageClassOption,
    announce_inspection,
)
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.features.projects.commands.names import require_project
from swarmlet.features.volumes.commands.operations import confirm_data_loss
from swarmlet.features.volumes.endpoints import LIST_VOLUMES, SET_VOLUME_LOCK
from swarmlet.features.volumes.schema import VolumeLockRequest
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.warnings import WarningKind

COPY_IMAGE = "docker.io/library/debian:13-slim"


class MigrationResult(ApiModel):
    """A planned or completed migration."""

    stack: str
    server: str
    namespace: str
    steps: list[str]


def migrate(
    stack: DefaultStackArgument = None,
    *,
    kubeconfig: Annotated[Path, typer.Option(metavar="FILE", help="Its current context selects the target cluster.")],
    registry: Annotated[str, typer.Option(metavar="PREFIX", help="Where to push the images, such as ghcr.io/acme.")],
    namespace: Annotated[str, typer.Option(metavar="NAME", help="An existing namespace. Default: the context's.")] = "",
    storage_class: StorageClassOption = "",
    ingress_class: IngressClassOption = "",
    certificate_issuer: CertificateIssuerOption = "",
    allow_unprotected: AllowUnprotectedOption = False,
    skip_volume: Annotated[
        list[str] | None, typer.Option(metavar="VOLUME", help="Migrate without this volume's data. Repeatable.")
    ] = None,
    copy_image: Annotated[
        str, typer.Option(metavar="IMAGE", help="An image with bash, awk, GNU tar and coreutils, for temporary pods.")
    ] = COPY_IMAGE,
    timeout: Annotated[float, declare_timeout("How long to wait for the next workload to become ready.")] = 300.0,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Move a stack to Kubernetes, with its images, secrets and volume data. Needs kubectl and skopeo.

    Services with volumes stop for the copy and stay stopped, with their data intact. If the stack does not become
    ready in Kubernetes, they start again. Repeat the command to resume.
    """
    from swarmlet.features.kubernetes.commands.migration.core.plan import describe_plan
    from swarmlet.features.kubernetes.commands.migration.programs import Kubectl
    from swarmlet.features.kubernetes.commands.migration.workflow import Migration, MigrationOptions

    stack = stack or require_project()
    if not registry:
        raise typer.BadParameter("--registry must not be empty")
    export = build_validated_request(
        ExportOptions,
        registry=registry,
        allow_unprotected=allow_unprotected,
        storage_class=storage_class,
        ingress_class=ingress_class,
        certificate_issuer=certificate_issuer,
    )
    client = connect()
    kubectl = Kubectl(kubeconfig, namespace)

    # Make these signals raise KeyboardInterrupt, so that the migration rolls back as it does after Ctrl-C.
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) is signal.SIG_DFL:  # nohup ignores SIGHUP
            signal.signal(signal_number, signal.default_int_handler)

    announce_inspection(stack)
    try:
        migration = Migration(client, kubectl, stack, MigrationOptions(export, skip_volume or (), copy_image, timeout))
        destination = f"namespace {kubectl.namespace} at {kubectl.server}"
        steps = list(describe_plan(migration.plan))
        result = MigrationResult(stack=stack, server=kubectl.server, namespace=kubectl.namespace, steps=steps)
        if migration.plan.record.is_complete:
            print_result(result, f"{stack}: already migrated to {destination}; nothing was changed")
        elif dry_run:
            print_result(result, [f"dry run: migrate {stack} to {destination}", *steps])
        else:
            confirm_data_loss(steps, f"Migrate {stack} to {destination}?", yes)
            migration.run()
            still_running = "Services without volumes still run on swarmlet"
            advice = f"send clients to Kubernetes, then run 'swarmlet rm {stack}', which keeps the volumes"
            print_result(result, [f"{stack}: ready in {destination}", f"{still_running}: {advice}."])
    except (SwarmletError, KeyboardInterrupt):
        _warn_if_locked(client, stack)
        raise


def _warn_if_locked(client: ApiClient, stack: str) -> None:
    """Warn the user if a failed migration has left the stack's volumes locked, and thus its services stopped."""
    with suppress(SwarmletError):
        if any(volume.lock for volume in client.latest.call(LIST_VOLUMES, query=StackQuery(stack=stack))):
            remedy = "repeat this command to finish, or see 'swarmlet kubernetes unlock --help'"
            print_warnings(
                WarningKind.MIGRATION_LOCKED.describe(
                    f"the volumes of {stack} are locked, so their services are stopped: {remedy}"
                )
            )


def unlock(stack: DefaultStackArgument = None, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Unlock a stack's volumes after 'kubernetes migrate', so that its services run on swarmlet again.

    They continue with the data that they had when they were locked. Nothing is copied back, and Kubernetes is not
    changed: stop the stack there first.
    """
    stack = stack or require_project()
    client = connect()
    if not any(volume.lock for volume in client.latest.call(LIST_VOLUMES, query=StackQuery(stack=stack))):
        raise ActionFailed("NotLocked", f"{stack} has no locked volume: see 'swarmlet volume ls'")
    request = Destruction(SET_VOLUME_LOCK, stack, body=VolumeLockRequest(lock=""))
    print_result(
        destroy(client, request, f"Run {stack} here again?", yes=yes),
        f"{stack}: unlocked. To resume its scheduled jobs, run 'swarmlet start {stack}'.",
    )
