"""Routes that inspect, stop, start and remove stacks."""

import asyncio
import re
from secrets import token_hex

from aiohttp import web

from swarmlet.api import common_endpoints
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema.stacks import (
    DeliveryView,
    SelectionReply,
    ServiceSelection,
    StackRemovalReply,
    StackView,
    UndeployedVariables,
    VariablesChange,
    VariablesReply,
    VariableView,
)
from swarmlet.api.service_views import service_view
from swarmlet.features.stacks import endpoints
from swarmlet.features.stacks.pasted_variables import parse_pasted_variables
from swarmlet.features.stacks.removal import StackRemoval
from swarmlet.features.stacks.states import summarize_stack
from swarmlet.features.stacks.variable_changes import find_undeployed_variables
from swarmlet.features.volumes.core.health import find_stalled_stacks
from swarmlet.model.activity import add_event
from swarmlet.model.clone_purposes import find_reserved_purpose
from swarmlet.model.ids import NAME_PATTERN, StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.stack_variables import GENERATED_BYTES, STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.stacks import stopping
from swarmlet.workloads.controllers.stacks.deployments import describe_trouble, find_troubled_deployment
from swarmlet.workloads.encryption.variables import (
    build_variables_change,
    decrypt_variables,
    list_variable_losses,
    list_variable_names,
)

PAST_TENSES = {
    stopping.StackAction.STOP: "stopped",
    stopping.StackAction.START: "started",
    stopping.StackAction.RESTART: "restarted",
}
routes = Routes()


@routes.view(common_endpoints.LIST_STACKS)
async def list_stacks(snapshot: ClusterSnapshot, _call: Call) -> list[StackView]:
    """List the stacks and their services."""
    return await snapshot.build_views(stack_view, sorted(snapshot.state.stacks))


@routes.view(endpoints.GET_STACK)
def get_stack(snapshot: ClusterSnapshot, call: Call) -> StackView:
    """Return a stack and the status of its services."""
    return stack_view(snapshot, StackName(call.path["stack"]))


@routes.handle(endpoints.REMOVE_STACK)
async def remove_stack(call: Call[None, endpoints.StackRemovalQuery]) -> StackRemovalReply:
    """Remove a stack and its services. By default only a clone loses its volumes. Variables last as long as those."""
    return await StackRemoval(call).run()


@routes.handle(endpoints.STOP_STACK)
@routes.handle(endpoints.START_STACK)
@routes.handle(endpoints.RESTART_STACK)
async def control_stack(call: Call[ServiceSelection]) -> SelectionReply:
    """Stop, start or restart a stack or some of its services, in the order of `depends_on`."""
    stack = StackName(call.path["stack"])
    verb = call.endpoint.path.rpartition("/")[2]  # the path ends with "stop", "start" or "restart"
    action = stopping.StackAction(verb)
    names = call.body.services
    agent = call.agent

    def build(state: ClusterState) -> Transaction:
        change = stopping.build_action(state, agent.membership.observed(), stack, action, names, call.now())
        subject = format_name_list([f"{stack}.{name}" for name in names]) or stack
        return add_event(change, call.now(), stack, f"{call.principal.name} {PAST_TENSES[action]} {subject}")

    await call.commit(build)
    affected = stopping.select_affected(agent.consensus.replica.state, stack, action, names)
    return SelectionReply(revision=call.revision, services=[service.id for service in affected])


@routes.handle(endpoints.LIST_VARIABLES)
@routes.handle(endpoints.REVEAL_VARIABLES, by_voter=True)
async def list_variables(call: Call) -> list[VariableView]:
    """List a stack's stored variables. Only `/values` reveals them."""
    await call.catch_up()
    stack = StackName(call.path["stack"])
    reveals = call.endpoint is endpoints.REVEAL_VARIABLES
    values = decrypt_variables(call.state, call.agent.vault, stack) if reveals else {}
    if values:  # the CLI asks even for stacks without variables, and an empty reply reveals nothing
        call.audit_read()
    names = list_variable_names(call.state, stack)
    supplied = call.state.tables[STACK_VARIABLES].objects[stack].value.supplied if names else ()
    return [VariableView(name=name, value=values.get(name), is_generated=name not in supplied) for name in names]


@routes.handle(endpoints.LIST_UNDEPLOYED_VARIABLES, by_voter=True)
async def list_undeployed_variables(call: Call) -> UndeployedVariables:
    """List the changes of stored variables that a stack's current deployment lacks."""
    await call.catch_up()
    return find_undeployed_variables(call.state, call.agent.vault, StackName(call.path["stack"]))


@routes.handle(endpoints.CHANGE_VARIABLES)
async def change_variables(call: Call[VariablesChange]) -> VariablesReply:
    """Set, generate or unset variables for a stack's next deploy. The stack need not exist yet."""
    stack = StackName(call.path["stack"])
    request = call.body
    changed = list[str]()

    if not re.fullmatch(NAME_PATTERN, stack) or find_reserved_purpose(stack):
        raise web.HTTPBadRequest(text="no stack can be deployed under this name: see 'swarmlet ls'")

    pasted = await asyncio.to_thread(parse_pasted_variables, request.env_file)
    for name in (*request.values, *request.generate, *request.use_default, *pasted.values):
        # COMPOSE_FILE and its relatives would choose the files that other users' machines read.
        if not re.fullmatch(r"(?!COMPOSE_)[A-Za-z_][A-Za-z0-9_]{0,127}", name):
            place = f"line {pasted.lines[name]}: " if name in pasted.values else ""
            remedy = "use letters, digits and _, but not COMPOSE_*"
            raise web.HTTPBadRequest(text=f"{place}cannot store {name[:128]!r}: {remedy}")

    def build(state: ClusterState) -> Transaction:
        # `expected` makes the change a compare-and-set, so that it overwrites no value that the caller has not seen.
        current = decrypt_variables(state, call.agent.vault, stack) if request.expected else {}
        for name, expected_value in request.expected.items():
            if current.get(name) != expected_value:
                raise web.HTTPConflict(text=f"{name[:128]} has been set or changed meanwhile: review its value first")

        # A generated value never replaces an existing one, which may already be a database's password.
        existing = list_variable_names(state, stack)
        generated = {name: token_hex(GENERATED_BYTES) for name in request.generate if name not in existing}
        supplied = pasted.values | request.values
        changes = generated | supplied
        waived = list(request.use_default)
        # Emptying a variable by its name is a decision, unlike an empty line in a file that was copied from an example.
        if state.current_deployment(stack) and state.active_feature_level > FIRST_LEVEL:
            waived += [name for name, value in request.values.items() if value == ""]
        transaction, changed_names = build_variables_change(
            state,
            call.agent.vault,
            stack,
            changes,
            call.now(),
            generated=generated.keys() - supplied.keys(),
            waived=waived,
        )

        # For the same reason, a file replaces a value only on request.
        names_from_file = pasted.values.keys() - request.values.keys()
        replaced = [name for name in changed_names if name in existing and name in names_from_file]
        if replaced and not request.env_file_replaces:
            places = format_name_list([f"{name} (line {pasted.lines[name]})" for name in replaced])
            remedy = "remove each such line, or allow replacing stored values"
            raise web.HTTPConflict(text=f"another value is stored for {places}: {remedy}")
        call.declare_losses(list_variable_losses(state, call.agent.vault, stack, changes))
        changed[:] = changed_names  # a conflict repeats this function, and only its last result counts
        if not changed_names:
            return transaction
        noun = "variable" if len(changed_names) == 1 else "variables"
        text = f"{call.principal.name} changed the {noun} {format_name_list(changed_names)} of {stack}"
        return add_event(transaction, call.now(), stack, text)

    await call.commit(build)
    return VariablesReply(revision=call.revision, changed=changed)


def stack_view(snapshot: ClusterSnapshot, name: StackName) -> StackView:
    """Build the API representation of a stack. Raises `AdmissionError` if it does not exist."""
    stored = require_stack(snapshot.state, name)
    service_ids = sorted(id_ for id_, service in snapshot.state.services.items() if service.value.stack == name)
    services = [service_view(snapshot, snapshot.state.services[id_].value) for id_ in service_ids]

    deliveries = []
    for stored_volume in snapshot.state.volumes.values():
        volume = stored_volume.value
        if volume.stack == name and volume.delivery:
            deliveries.append(DeliveryView(volume=volume.name, revision=stored_volume.revision, result=volume.delivery))

    clone = snapshot.state.clones.get(name)
    # The failure of a temporary clone is the result of its rehearsal or its test, and is reported there.
    troubled = None if snapshot.state.is_temporary_clone(name) else find_troubled_deployment(snapshot.state, name)
    stalls = find_stalled_stacks(snapshot.reconcile_input, snapshot.state.volumes_of_stack(name))
    state, state_reason = summarize_stack(services, stalls, snapshot.now)
    return StackView.from_sources(
        stored.value,
        revision=stored.revision,
        state=state,
        state_reason=state_reason,
        services=services,
        problem=describe_trouble(troubled) if troubled else "",
        deliveries=deliveries,
        parent=clone.value.parent if clone else "",
        purpose=snapshot.state.purpose_of(name),
    )
