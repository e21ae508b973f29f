"""Describe a plan in the reply to its deploy: what it changes, and the problems that do not prevent it."""

from collections.abc import Hashable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.schema.stacks import DeployReply
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.api.service_views import describe_closed_ports, describe_nodes_pinned_by_volumes
from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.plan.deploy_thread import run_in_deploy_thread
from swarmlet.features.deployments.plan.distance_warnings import forecast_distance_warnings
from swarmlet.features.deployments.plan.risk_views import build_risk_views
from swarmlet.features.deployments.plan.volume_changes import describe_volume_changes, refresh_sizes
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put
from swarmlet.model.warnings import WarningKind, WarningText, load_warnings
from swarmlet.network.routing.ingress_routes import build_ingress_rules, find_middleware_conflicts
from swarmlet.network.routing.opened_routes import collect_shared_middlewares
from swarmlet.workloads.admission.policies import notices
from swarmlet.workloads.admission.policies.vulnerabilities import vulnerability_warnings
from swarmlet.workloads.admission.volume_warnings import changed_service_warnings
from swarmlet.workloads.controllers.stacks.commands import hold_services, list_written_services, services_of_stack

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack


async def describe_plan(agent: AgentContext, before: ClusterSnapshot, parsed: "ParsedStack", plan: Plan) -> DeployReply:
    """Return the reply to a deploy, still without its deployment and its revision."""
    after, reply = await run_in_deploy_thread(_describe_changes, before, parsed, plan)
    await refresh_sizes(agent, reply.volumes)
    reply.warnings += await forecast_distance_warnings(after, plan.request.change.stack)
    current = before.state.current_deployment(plan.request.change.stack)
    earlier_texts = current.value.warnings if current else ()
    reply.repeated_warnings = [text for text in reply.warnings if text[:REASON_CHARS_MAX] in earlier_texts]
    return reply


def describe_repetition(deployment: Deployment) -> DeployReply:
    """Return the reply to a request whose deployment was planned before."""
    changed = [service_id(deployment.stack, name) for name in (*deployment.changed, *deployment.adjusted)]
    reply = DeployReply(revision=0, changed=list(changed), warnings=load_warnings(deployment.warnings))
    return with_deployment(reply, deployment)


def with_deployment(reply: DeployReply, deployment: Deployment) -> DeployReply:
    """Return a reply with a deployment's number, status and risks."""
    fields = {"deployment": deployment.number, "status": deployment.status, "risks": build_risk_views(deployment)}
    return reply.model_copy(update=fields)


def _describe_changes(
    before: ClusterSnapshot, parsed: "ParsedStack", plan: Plan
) -> tuple[ClusterSnapshot, DeployReply]:
    """Return the cluster right after a plan's changes, and the part of the reply that needs no I/O."""
    change = plan.request.change
    services = hold_services(change, plan.activated)
    written_ids = list_written_services(before.state, change.stack, services)

    # The preview lacks the holds of the deployment's first stage, during which no new task is placed.
    state = plan.request.after
    holds = []
    for id_, service in services.items():
        if service.hold != change.services[id_].hold:
            holds.append(put(service.key, service))
    if holds:
        state = state.after(Transaction((), tuple(holds)))
    after = replace(before, state=state)

    reply = DeployReply(
        revision=0,
        changed=list(written_ids),
        removed=[id_ for id_ in written_ids if id_ not in services],
        warnings=_collect_warnings(before.state, after, parsed, plan, written_ids),
        changes_addresses=_list_addresses(before.state, change.stack) != _list_addresses(state, change.stack),
        revisions={id_: service.revision for id_, service in services.items()},
        volumes=_describe_volumes(before, state, parsed, plan),
        sent_paths=list(plan.request.mounted_files.sent),
        saved_files=list(plan.saved_files),
    )
    return after, reply


def _list_addresses(state: ClusterState, stack: StackName) -> set[Hashable]:
    addresses = set[Hashable]()
    for id_, stored in services_of_stack(state, stack).items():
        addresses.update((id_, route.host, route.path) for route in stored.value.spec.ingress)
        addresses.update((id_, port) for port in stored.value.spec.template.published_ports)
    return addresses


def _describe_volumes(
    before: ClusterSnapshot, after: ClusterState, parsed: "ParsedStack", plan: Plan
) -> list[VolumePlanView]:
    has_mounts = any(spec.template.mounts for spec in parsed.services.values())
    if not before.state.volumes and not has_mounts:
        return []
    change = plan.request.change
    service_ids = {*services_of_stack(before.state, change.stack), *change.services}
    return describe_volume_changes(before, after, change.guards.merge(plan.request.writes), service_ids)


def _collect_warnings(
    before: ClusterState, after: ClusterSnapshot, parsed: "ParsedStack", plan: Plan, written_ids: list[ServiceId]
) -> list[WarningText]:
    stack = plan.request.change.stack
    warnings = [
        *changed_service_warnings(before, after.state, written_ids),
        *plan.warnings,
        *(warning.describe() for warning in parsed.warnings),
    ]
    for id_, stored in services_of_stack(after.state, stack).items():
        service = stored.value
        problems = (
            *describe_closed_ports(after.observed, service, after.http_ports),
            describe_nodes_pinned_by_volumes(after, service),
        )
        warnings += [WarningKind.SERVICE_PROBLEM.describe(f"{id_}: {problem}") for problem in problems if problem]
    warnings += _describe_middleware_conflicts(after.state, stack)
    warnings += vulnerability_warnings(before, after.state, stack, after.now)
    warnings += notices.expiring_exception_warnings(after.state, stack, after.now)
    return warnings


def _describe_middleware_conflicts(state: ClusterState, stack: StackName) -> list[WarningText]:
    """Describe the stack's routes that deny all requests because of shared middlewares."""
    # A route may use a middleware that a service of any stack defines.
    shared_middlewares = collect_shared_middlewares(state)
    rules = []
    for id_, stored in services_of_stack(state, stack).items():
        rules += [(id_, rule) for rule in build_ingress_rules(id_, stored.value.spec)]
    conflicts = find_middleware_conflicts(rules, shared_middlewares)
    return [WarningKind.MIDDLEWARE_CONFLICT.describe(str(conflict)) for conflict in conflicts]
