"""Select the changes of a deploy: encrypt its specs and secrets, run admission, and preview the resulting state.

This does no I/O and reads no clock. It is no pure core only because encryption takes keys and random values.
"""

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import ServiceState
from swarmlet.api.service_views import service_view
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.access import keep_host_modes
from swarmlet.features.deployments.plan.adopted_paths import build_adoption_marks, omit_old_copies
from swarmlet.features.deployments.plan.bundles import BundleWrites
from swarmlet.features.deployments.plan.core import MountedFiles, PlanRequest, wants_snapshot
from swarmlet.features.deployments.plan.devices import require_devices
from swarmlet.features.deployments.plan.displacement import choose_recorded_place
from swarmlet.features.deployments.plan.edits import load_mounted_values
from swarmlet.features.deployments.plan.lost_values import remember_variables, require_variables
from swarmlet.features.deployments.plan.only_images import require_no_later_change
from swarmlet.features.deployments.plan.release import (
    describe_release,
    isolate_if_clone,
    keep_scale,
    require_credential,
)
from swarmlet.features.deployments.plan.removed_files import EarlierListings
from swarmlet.features.deployments.plan.requests import ParsedRequest
from swarmlet.features.images.catalog.changes import build_uses
from swarmlet.features.images.catalog.pins import PinSources, build_pin_updates
from swarmlet.features.secrets.changes import SecretWrites, encrypt_stack_files
from swarmlet.model.deployments import Deployment
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningText
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.admission.tenancy import check_certificate_hosts, check_tenant_isolation
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import Release, build_preview, select_change
from swarmlet.workloads.encryption.templates import encrypt_templates


class ResolvedRequest(Struct, frozen=True):
    """A parsed request with all that its selection needs from registries and nodes."""

    parsed: ParsedRequest
    spec: StackSpec
    """Its services with pinned images."""
    pin_sources: PinSources | None
    """None in a dry run, which writes no pins."""
    image_warnings: list[WarningText]
    earlier_listings: EarlierListings
    context: AdmissionContext
    salt: str


def select_changes(
    snapshot: ClusterSnapshot, vault: Vault, key: StateKey | None, resolved: ResolvedRequest, deployment: Deployment
) -> PlanRequest:
    """Return what a deploy changes. Raises `AdmissionError`.

    Args:
        key: Encrypts the specs and the source. Without it, the changes must not be committed.
        deployment: The request's record.
    """
    state = snapshot.state
    now = snapshot.now
    stack = deployment.stack
    parsed = resolved.parsed
    request = parsed.request
    require_variables(state, vault, request, parsed.stack)
    spec = keep_scale(state, resolved.spec) if deployment.updates else resolved.spec
    spec, clone_secrets, clone_warnings = isolate_if_clone(state, vault, keep_host_modes(state, spec))

    # Encrypt the private values. The secrets that an edit keeps are read again, since they may have been rotated.
    kept_secrets = load_mounted_values(state, vault, stack, parsed.kept_secret_ids)
    secret_writes = SecretWrites(state, vault, now)
    bundles = BundleWrites(state, vault, secret_writes, parsed.stack, resolved.earlier_listings)
    spec = bundles.add_references(spec)
    spec = encrypt_stack_files(state, secret_writes, spec, {**parsed.secrets, **kept_secrets, **clone_secrets})
    spec = encrypt_templates(state, vault, key, spec)

    # Check the spec against the cluster's policies and the caller's permissions.
    release = _describe_release(snapshot, vault, key, parsed, bundles, deployment)
    change = select_change(state, spec, now, resolved.context, resolved.salt, request.starts, release)
    preview = build_preview(state, change, now)
    check_tenant_isolation(state, parsed.principal, preview)
    hosts: list[str] = []
    for certificate in parsed.certificates:
        hosts += certificate.chain.names
    check_certificate_hosts(state, parsed.principal, parsed.stack.spec, hosts)

    # Collect the writes that go with the services. A deploy that changes nothing needs to protect only its uploads.
    writes = require_credential(state, parsed.principal, stack)
    if resolved.pin_sources is not None:
        writes = writes.merge(build_pin_updates(state, stack, spec.services.values(), resolved.pin_sources, now))
    images = {service.template.image for service in spec.services.values()} if _writes(preview, writes) else set()
    writes = writes.merge(build_uses(state, images, bundles.uploads))
    writes = writes.merge(secret_writes.build(guards_unchanged=_writes(preview, writes)))
    writes = writes.merge(build_adoption_marks(state, bundles.paths))
    if key is not None and not release.source:
        writes = writes.merge(remember_variables(state, stack, request))

    after = state.after(preview.merge(writes))
    require_devices(snapshot, after, stack)
    if deployment.updates and not bundles.missing:
        require_no_later_change(state, after, deployment)
    return PlanRequest(
        deployment=deployment,
        change=change,
        after=after,
        writes=writes,
        mounted_files=MountedFiles(bundles.sent, bundles.uploads, bundles.missing),
        snapshot=request.snapshot,
        accepted_risks=request.accepted_risks,
        warnings=[*clone_warnings, *bundles.warnings, *resolved.image_warnings],
    )


def _writes(*transactions: Transaction) -> bool:
    return any(transaction.operations for transaction in transactions)


def _describe_release(
    snapshot: ClusterSnapshot,
    vault: Vault,
    key: StateKey | None,
    parsed: ParsedRequest,
    bundles: BundleWrites,
    deployment: Deployment,
) -> Release:
    """Return the source and the options of a deploy. Raises `AdmissionError`."""
    state = snapshot.state
    recorded_request = omit_old_copies(parsed.request, bundles.paths)
    recorded_request.repository = choose_recorded_place(state, vault, deployment.stack, parsed.request)
    author = parsed.principal.name
    release = describe_release(state, vault, key, author, recorded_request, parsed.stack, parsed.stored_variables)
    if deployment.updates and (updated := state.current_deployment(deployment.stack)):
        # Files that lack an update are held by the risk `downgrades`, and those that have it replace no edit.
        release = replace(release, is_edit=updated.value.is_edit)
    return replace(
        release,
        takes_snapshot=wants_snapshot(state, deployment, parsed.request.snapshot),
        unhealthy=_list_services_to_retry(snapshot, deployment, starts=parsed.request.starts),
    )


def _list_services_to_retry(snapshot: ClusterSnapshot, deployment: Deployment, *, starts: bool) -> list[str]:
    """Return the services for whose health a deploy waits even if it changes nothing."""
    state = snapshot.state
    current = state.current_deployment(deployment.stack)
    # A record exists already if the client has opened the deployment before building, or if it has had to wait.
    has_own_record = deployment.number in state.deployments.get(deployment.stack, ())
    # A request that is merely repeated joins the deployment that it has begun, instead of superseding it.
    if current is None or not (current.value.status.is_outcome or has_own_record):
        return []
    names = []
    for service in list_services(state, deployment.stack):
        should_run = starts or not service.is_stopped
        if should_run and service_view(snapshot, service).state is not ServiceState.HEALTHY:
            names.append(service.spec.name)
    return names
