"""Plan a user's rollback of a stack's code, or of one service's. Raises `AdmissionError`."""

from swarmlet.features.deployments.undo import rollback
from swarmlet.features.deployments.undo.detached_data import find_detached_data
from swarmlet.features.deployments.undo.losses import describe_git_pause
from swarmlet.model.deployments import Deployment, find_undone
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_service, require_stack
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import deployments, lifecycle
from swarmlet.workloads.controllers.stacks.commands import apply_deployment, record_service_rollback

DETACHED_NOTES_MAX = 10


def find_repeated_rollback(state: ClusterState, stack: StackName, service: str = "") -> Deployment | None:
    """Return the rollback or restore that makes a rollback without a target a repeat, whoever has requested it.

    Going back once more would either return to the release that was undone, or undo one that nobody has complained of.
    """
    blocking = deployments.find_blocking_deployment(state, stack)
    if blocking is not None and blocking.is_rollback:
        return blocking
    for deployment in reversed(state.list_activated_deployments(stack)):
        is_of_other_service = bool(service) and deployment.rolled_back_service not in ("", service)
        if not is_of_other_service:
            return deployment if deployment.is_rollback else None
    return None


def plan_requested_rollback(inputs: ReconcileInput, stack: StackName, author: str, to: int | None) -> Deployment:
    """Return the new deployment that returns all services to an earlier one, by default the previous healthy one."""
    state = inputs.state
    require_stack(state, stack)
    deployments.check_volumes_are_idle(state, stack)
    target = rollback.choose_target(state, stack, to, inputs.now)
    planned = rollback.plan_rollback(state, inputs.observed, target, inputs.now, author)
    notes = (*planned.notes, *_describe_detached_data(state, planned), *describe_git_pause(state, stack))
    return planned.model_copy(update={"notes": notes})


def choose_service_target(inputs: ReconcileInput, stack: StackName, name: str, to: int | None) -> Deployment:
    """Return the deployment that one service returns to, by default the last healthy one in which it differs."""
    state = inputs.state
    service = require_service(state, service_id(stack, name)).value
    if to is not None:
        target = lifecycle.require_activated(state, stack, to, inputs.now)
        if name not in target.services:
            raise deployments.refuse(stack, f"had no service {name} in deployment {to}")
        return target

    # The rollback of another service has not undone this one's releases.
    activated = state.list_activated_deployments(stack)
    undone = find_undone([other for other in activated if other.rolled_back_service in ("", name)])
    for earlier in reversed(activated[:-1]):
        spec = earlier.services.get(name)
        differs = spec is not None and spec.template.revision() != service.revision
        if differs and earlier.number not in undone and state.has_proven_health(earlier):
            return earlier
    raise deployments.refuse(stack, f"has no healthy deployment with another {name}: see 'swarmlet history {stack}'")


def build_service_rollback(inputs: ReconcileInput, target: Deployment, name: str, author: str) -> Transaction | None:
    """Return the transaction that gives one service its spec of an earlier deployment, or None if it has that."""
    state = inputs.state
    id_ = service_id(target.stack, name)
    revision = target.services[name].template.revision()
    if state.services[id_].value.revision == revision:
        return None
    history = revision_history.revisions_of(state, id_)
    numbers = [number for number, stored in history.items() if stored.value.revision == revision]
    if not numbers:
        remedy = f"'swarmlet rollback {target.stack} --to {target.number}' returns the whole stack to it"
        raise deployments.refuse(
            target.stack, f"no longer has the {name} of deployment {target.number} alone. {remedy}"
        )
    service_rollback = revision_history.roll_back_service(state, id_, max(numbers), inputs.now)
    return record_service_rollback(state, service_rollback, id_, author, inputs.now)


def changes_services(state: ClusterState, planned: Deployment) -> bool:
    """Return whether a planned rollback would change a service, or release one that is on hold."""
    services = list_services(state, planned.stack)
    is_held = any(service.hold for service in services)
    return is_held or planned.services != deployments.index_specs_by_name(services)


def list_kept_services(state: ClusterState, planned: Deployment) -> list[str]:
    """Return the databases that keep their new image in a planned rollback."""
    old_specs = lifecycle.require_activated(state, planned.stack, planned.rollback_to, planned.created_at).services
    return [name for name, spec in planned.services.items() if spec.template.image != old_specs[name].template.image]


def _describe_detached_data(state: ClusterState, planned: Deployment) -> list[str]:
    """Describe the volumes that the services would no longer mount after a rollback, as after a renamed volume."""
    after = apply_deployment(state, planned)
    texts = dict.fromkeys(risk.text for risk in find_detached_data(state, after, planned.stack))
    return list(texts)[:DETACHED_NOTES_MAX]
