"""Routes for security policies. Only a cluster-wide admin may change a policy, even that of a single stack.

Each change, and its dry run, responds with the running workloads that violate the resulting policy.
"""

import re
from collections.abc import Callable, Iterator

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.errors import quote_for_message
from swarmlet.features.images.signing.signatures import ImageUnverified, normalize_public_key
from swarmlet.features.policies import endpoints
from swarmlet.features.policies.endpoints import HostPathQuery, ServiceQuery
from swarmlet.features.policies.schema import (
    HostPathRequest,
    ImageSignerRequest,
    PolicyExceptionRequest,
    PolicyFindingView,
    PolicyReport,
    PolicySettings,
    PolicyView,
)
from swarmlet.model.access import Permission
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.policy import CLUSTER_SCOPE, POLICIES, ImageSigner, PolicyException
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.change import DYNAMIC_PORT_RANGE, AdmissionContext
from swarmlet.workloads.admission.policies import commands, notices
from swarmlet.workloads.admission.policies.enforcement import PolicyChecker, effective_policy

routes = Routes()


@routes.view(endpoints.LIST_POLICIES)
def list_policies(snapshot: ClusterSnapshot, call: Call) -> list[PolicyView]:
    """List the cluster's security policy, followed by those of stacks that have their own."""
    state = snapshot.state
    stacks = state.tables[POLICIES].objects.keys() - {CLUSTER_SCOPE}
    scopes = (CLUSTER_SCOPE, *filter(call.principal.can_read, sorted(stacks)))
    views = []
    for scope in scopes:
        policy = effective_policy(state, scope)
        views.append(PolicyView.from_sources(policy, notes=list(_notes(snapshot, scope))))
    return views


def _notes(snapshot: ClusterSnapshot, scope: str) -> Iterator[str]:
    if scope == CLUSTER_SCOPE:
        yield from notices.unconfined_node_warnings(snapshot.observed)


@routes.view(endpoints.CHECK_POLICIES, by_voter=True, in_thread=True)
def check_policies(snapshot: ClusterSnapshot, call: Call) -> PolicyReport:
    """List the running workloads that would be rejected if they were deployed now."""
    return _build_report(snapshot, lambda stack: call.principal.has_permission(Permission.INSPECT, stack))


@routes.handle(endpoints.CONFIGURE_POLICY)
async def configure_policy(call: Call[PolicySettings]) -> PolicyReport:
    """Update a security policy's settings. The scope is a stack name or `_cluster`."""
    request = call.body
    settings = {}
    for name, value in request:
        # None normally leaves a setting unchanged. With `reset` it is stored, which restores the inherited value.
        if name != "reset" and (request.reset or value is not None):
            settings[name] = value
    return await _change_policy(call, lambda state, scope: commands.configure_policy(state, scope, **settings))


@routes.handle(endpoints.ADD_IMAGE_SIGNER)
async def add_image_signer(call: Call[ImageSignerRequest]) -> PolicyReport:
    """Add a trusted image signer to a policy."""
    request = call.body
    try:
        key = normalize_public_key(request.public_key)
    except ImageUnverified as error:
        raise web.HTTPBadRequest(text=f"public_key: {error}") from error
    signer = ImageSigner(name=_require_valid_name(call, "name"), public_key=key, images=request.images)
    return await _change_policy(call, lambda state, scope: commands.add_signer(state, scope, signer))


@routes.handle(endpoints.REMOVE_IMAGE_SIGNER)
async def remove_image_signer(call: Call) -> PolicyReport:
    """Remove a trusted image signer from a policy."""
    name = _require_valid_name(call, "name")
    text = f"The signer {name} is no longer trusted. Images with no signer left need no signature."
    call.declare_losses([Loss(kind=LossKind.KEY, subject=name, text=text)])
    return await _change_policy(call, lambda state, scope: commands.remove_signer(state, scope, name))


@routes.handle(endpoints.GRANT_POLICY_EXCEPTION)
async def grant_policy_exception(call: Call[PolicyExceptionRequest]) -> PolicyReport:
    """Exempt a stack or service from a policy rule, permanently or for a period."""
    request = call.body
    exception = PolicyException(
        rule=_require_valid_name(call, "rule"),
        service=request.service,
        owner=request.owner or call.principal.name,
        reason=request.reason,
        expires_at=None if request.duration_s is None else call.now() + request.duration_s,
    )
    return await _change_policy(call, lambda state, scope: commands.grant_policy_exception(state, scope, exception))


@routes.handle(endpoints.REVOKE_POLICY_EXCEPTION)
async def revoke_policy_exception(call: Call[None, ServiceQuery]) -> PolicyReport:
    """Revoke an exemption from a policy rule."""
    service = call.query.service
    rule = _require_valid_name(call, "rule")
    target = f"{call.path['scope']}.{service}" if service else call.path["scope"]
    text = f"The exception of {target} from {rule} is removed."
    call.declare_losses([Loss(kind=LossKind.SETTING, subject=rule, text=text)])
    return await _change_policy(
        call, lambda state, scope: commands.revoke_policy_exception(state, scope, service, rule)
    )


@routes.handle(endpoints.ALLOW_HOST_PATH)
async def allow_host_path(call: Call[HostPathRequest]) -> PolicyReport:
    """Allow a stack to mount a host path and everything below it, permanently."""
    path = call.body.path
    return await _change_policy(call, lambda state, scope: commands.allow_host_path(state, scope, path))


@routes.handle(endpoints.REVOKE_HOST_PATH)
async def revoke_host_path(call: Call[None, HostPathQuery]) -> PolicyReport:
    """Remove an allowed host path from a stack's policy."""
    path = call.query.path
    text = f"{call.path['scope']} may no longer mount {path}."
    call.declare_losses([Loss(kind=LossKind.SETTING, subject=path, text=text)])
    return await _change_policy(call, lambda state, scope: commands.revoke_host_path(state, scope, path))


def _require_valid_name(call: Call, part: str) -> str:
    """Return a parameter of the URL's path, or raise HTTP 400 if it is not a valid name."""
    name = call.path[part]
    if not re.fullmatch(NAME_PATTERN, name):
        raise web.HTTPBadRequest(
            text=f"{quote_for_message(name)} is not a valid name; use up to 63 lower-case letters, digits, - and _"
        )
    return name


async def _change_policy(call: Call, command: Callable[[ClusterState, str], Transaction]) -> PolicyReport:
    """Commit a policy change, or only plan it in a dry run, and report the services that violate the new policy."""
    scope = CLUSTER_SCOPE if call.path["scope"] == CLUSTER_SCOPE else _require_valid_name(call, "scope")

    if call.is_dry_run:
        revision = 0
        change = command((await call.read_snapshot()).state, scope)
    else:
        revision = (await call.commit(lambda state: command(state, scope))).revision
        change = call.committed

    def report_after_change(snapshot: ClusterSnapshot) -> PolicyReport:
        # The snapshot is a private copy. Applying the change to it shows the result even for a dry run.
        for key, value in change.final_values().items():
            if value is None:
                snapshot.state.delete(key, revision)
            else:
                snapshot.state.put(key, value, revision)
        return _build_report(snapshot, lambda stack: scope in (CLUSTER_SCOPE, stack))

    _, report = await call.compute_in_thread(report_after_change)
    return report


def _build_report(snapshot: ClusterSnapshot, includes_stack: Callable[[str], bool]) -> PolicyReport:
    """List the policy violations of the running services in the selected stacks."""
    context = AdmissionContext.from_observed_state(snapshot.observed, DYNAMIC_PORT_RANGE)
    findings = PolicyChecker(snapshot.state, context).audit_running_services(includes_stack)
    views = [PolicyFindingView.from_sources(finding, allowed=finding.is_allowed(snapshot.now)) for finding in findings]
    return PolicyReport(revision=snapshot.state.revision, findings=views)
