"""Routes for services: inspecting, scaling and restarting them, and steering their rollouts."""

from swarmlet.api import common_endpoints
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.container_losses import measure_container_losses
from swarmlet.api.queries import LossQuery, StackQuery
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import (
    RevisionView,
    RolloutRequest,
    ScaleRequest,
    ServiceView,
)
from swarmlet.api.service_views import VIEWER_VISIBLE_KEYS, revision_views, service_view, service_views
from swarmlet.api.transactions import new_salt
from swarmlet.features.stacks import endpoints
from swarmlet.model.access import Permission
from swarmlet.model.activity import add_event
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.redaction import HIDDEN
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.written_values import ALL_VALUES, WrittenValues
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.services import kept_containers, revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.commands import record_service_rollback
from swarmlet.workloads.controllers.stacks.diff import declared_fields
from swarmlet.workloads.encryption.sources import load_written_values
from swarmlet.workloads.encryption.templates import decrypt_spec

routes = Routes()


@routes.view(common_endpoints.LIST_SERVICES)
async def list_services(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[ServiceView]:
    """List the services, optionally of one stack."""
    stack = parse_stack_filter(call, snapshot.state)
    return await service_views(snapshot, lambda name: stack in (None, name))


@routes.view(common_endpoints.GET_SERVICE)
def get_service(snapshot: ClusterSnapshot, call: Call) -> ServiceView:
    """Return a service and its status."""
    service = service_from_path(call, snapshot.state)
    return service_view(snapshot, service)


def parse_stack_filter(call: Call[None, StackQuery], state: ClusterState) -> StackName | None:
    """Return the stack by which the request filters, if any. Raises `AdmissionError` if it is unknown or forbidden."""
    if (name := call.query.stack) is None:
        return None
    check_permission(call.principal, Permission.READ, name)
    return require_stack(state, StackName(name)).value.name


def service_from_path(call: Call, state: ClusterState) -> Service:
    """Return the service named in the request's path. Raises `AdmissionError`."""
    return require_service(state, ServiceId(call.path["service"])).value


@routes.view(endpoints.GET_SERVICE_CONFIG, in_thread=True)
def get_declared(snapshot: ClusterSnapshot, call: Call[None, endpoints.ConfigQuery]) -> schema.ServiceConfigView:
    """Return a service's deployed configuration. Sensitive values require the `inspect` permission."""
    service = service_from_path(call, snapshot.state)
    vault = call.agent.vault
    written: WrittenValues = ALL_VALUES
    may_inspect = call.principal.has_permission(Permission.INSPECT, service.stack)
    if call.query.mask or not may_inspect:
        written = load_written_values(snapshot.state, vault, snapshot.state.list_activated_deployments(service.stack))
    fields = declared_fields(decrypt_spec(snapshot.state, vault, service.id, service.spec), written)
    if not may_inspect:
        fields = {key: value if key.startswith(VIEWER_VISIBLE_KEYS) else HIDDEN for key, value in fields.items()}
    return schema.ServiceConfigView(id=service.id, fields=fields)


@routes.handle(endpoints.SCALE_SERVICE)
async def scale_service(call: Call[ScaleRequest]) -> WriteReply:
    """Set a service's replica count."""
    service = ServiceId(call.path["service"])
    replicas = call.body.replicas

    def build(state: ClusterState) -> Transaction:
        scaling = stacks.build_requested_scale(state, service, replicas, call.now())
        before = state.services[service].value
        if replicas == before.spec.replicas:
            return scaling
        text = f"{call.principal.name} scaled {service} from {before.spec.replicas} to {replicas}"
        return add_event(scaling, call.now(), before.stack, text)

    return await call.commit(build)


@routes.handle(endpoints.RESTART_SERVICE)
async def restart_service(call: Call) -> WriteReply:
    """Restart a service's tasks without more downtime than a deploy causes.

    Containers with files outside volumes are restarted one by one. Others are replaced, as are all with `force`.
    """
    await call.catch_up()
    current = service_from_path(call, call.state)
    service = current.id
    salt = new_salt()
    losses = await measure_container_losses(call.agent, [task.value for task in call.state.tasks_of(service)])
    is_forced = LossQuery.parse(call.request.query).force
    if losses and not is_forced and kept_containers.can_roll_in_place(call.state, current):
        salt = kept_containers.extend_salt(current.spec.template, salt)
        losses = []
    call.declare_losses(losses)

    def build(state: ClusterState) -> Transaction:
        stacks.check_not_stopped(state, service, "a rolling restart")
        text = f"{call.principal.name} began a rolling restart of {service}"
        return add_event(stacks.build_restart(state, service, salt), call.now(), current.stack, text)

    return await call.commit(build)


@routes.view(endpoints.LIST_SERVICE_REVISIONS, in_thread=True)
def service_history(snapshot: ClusterSnapshot, call: Call) -> list[RevisionView]:
    """List a service's revisions."""
    service = service_from_path(call, snapshot.state)
    return revision_views(snapshot.state, call.agent.vault, service.id, call.principal)


@routes.handle(endpoints.CONTROL_ROLLOUT)
async def control_rollout(call: Call[RolloutRequest]) -> WriteReply:
    """Pause, resume or abort a service's rollout."""
    request = call.body
    service = ServiceId(call.path["service"])
    match request.action:
        case schema.RolloutAction.PAUSE:
            return await call.commit(lambda state: revision_history.pause_rollout(state, service))
        case schema.RolloutAction.RESUME:
            return await call.commit(lambda state: revision_history.resume_rollout(state, service, call.now()))
        case schema.RolloutAction.ABORT:
            return await call.commit(lambda state: _build_abort(call, state, service))


def _build_abort(call: Call, state: ClusterState, service: ServiceId) -> Transaction:
    """Return the transaction that aborts a service's rollout, as a deployment of its stack."""
    # The old revision may use a network or a volume that the stack has lost since.
    abort = check_tenant_isolation(state, call.principal, revision_history.abort_rollout(state, service, call.now()))
    return record_service_rollback(state, abort, service, call.principal.name, call.now())
