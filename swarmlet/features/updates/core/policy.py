"""Decides whether an update may be applied, and which one begins by itself.

Invariants:
- An image is tried by itself at most once. The attempt is recorded in the transaction that creates its deployment.
- An automatic update never supersedes another deployment, and only one in the cluster is under way at a time.
"""

from collections.abc import Iterator, Sequence

from swarmlet.features.updates.core.candidates import Candidate, Group
from swarmlet.features.updates.core.sources import NotEditable
from swarmlet.features.updates.core.watches import find_upstream_image
from swarmlet.model.deployments import DEPLOYMENTS, Deployment, DeploymentStatus, Origin
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.updates import ATTEMPTS_MAX, STACK_UPDATES, StackUpdates, UpdateAttempt
from swarmlet.workloads.controllers.census import list_services


def get_stack_updates(state: ClusterState, stack: StackName) -> StackUpdates:
    """Return a stack's stored record, or an empty one."""
    stored = state.tables[STACK_UPDATES].objects.get(stack)
    return stored.value if stored else StackUpdates(stack=stack)


def find_obstacle(state: ClusterState, stack: StackName, candidate: Candidate) -> str:
    """Return why the cluster cannot apply an update, and what to do instead. Empty if it can."""
    try:
        edits = candidate.list_edits()
    except NotEditable as error:
        return f"{error}: change it in your files, and deploy them"
    if edits and stack in state.tables[GIT_SOURCES].objects:
        return f"it follows Git: commit {', '.join(sorted(edit.describe() for edit in edits))}"
    return ""


def find_attempt(state: ClusterState, stack: StackName, candidate: Candidate) -> int | None:
    """Return the number of the last deployment that has had one of a candidate's images, if any has."""
    earlier_images = _list_earlier_images(state, stack, {change.member.name for change in candidate.changes})
    numbers = [number for number, image in earlier_images if _has_image(candidate, image)]
    return max(numbers, default=None)


def _list_earlier_images(state: ClusterState, stack: StackName, names: set[str]) -> Iterator[tuple[int, str]]:
    """Yield the images that some services have tried or left, each with the number of that deployment."""
    history = state.deployments.get(stack, {})
    for attempt in get_stack_updates(state, stack).attempts:
        if names.isdisjoint(attempt.services):
            continue
        stored = history.get(attempt.deployment)
        # An update that another deployment has displaced before it began has shown nothing.
        if stored and stored.value.status is DeploymentStatus.SUPERSEDED and not stored.value.is_activated:
            continue
        # A registry that moves a tag back must not lead to the image that an update has replaced.
        yield from ((attempt.deployment, attempt.old), (attempt.deployment, attempt.new))
    # A user may also have deployed an image, and rolled it back.
    for number, stored in history.items():
        yield from ((number, spec.template.image) for name, spec in stored.value.services.items() if name in names)


def _has_image(candidate: Candidate, name: str) -> bool:
    """Return whether a candidate leads to an image. A version stays the same when it is rebuilt."""
    image = ImageReference.parse(name)
    for change in candidate.changes:
        new = change.image
        is_same_tag = image is not None and (image.repository, image.tag) == (new.repository, new.tag)
        if is_same_tag and (candidate.kind is not UpdateKind.DIGEST or image == new):
            return True
    return False


def list_automatic(state: ClusterState, stack: StackName, group: Group) -> list[Candidate]:
    """Return the candidates that a group would take by itself once they are old enough, the smallest first."""
    limit = group.auto_update
    candidates: list[Candidate] = []
    for candidate in group.candidates:
        if limit is None or candidate.kind.rank > limit.rank:
            continue
        if find_attempt(state, stack, candidate) is not None:
            # Working back from a failed version would cost a deployment and a notification for each earlier one.
            candidates = [earlier for earlier in candidates if earlier.kind is not candidate.kind]
        elif not find_obstacle(state, stack, candidate):
            candidates.append(candidate)
    return candidates


def choose_automatic(
    state: ClusterState, stack: StackName, groups: Sequence[Group], seen_before: float
) -> Candidate | None:
    """Return the largest automatic update of the first group that has one which was seen before a time."""
    for group in groups:
        for candidate in reversed(list_automatic(state, stack, group)):
            if candidate.seen_at <= seen_before:
                return candidate
    return None


def choose_requested(state: ClusterState, stack: StackName, group: Group, to: str) -> tuple[Candidate | None, str]:
    """Return the largest update that a user's request allows, and why a larger one cannot be applied, if any.

    Args:
        to: The largest kind of update, or else a tag.
    """
    first_obstacle = ""
    for candidate in reversed(group.candidates):
        if to in list(UpdateKind):
            is_allowed = candidate.kind.rank <= UpdateKind(to).rank
        else:
            is_allowed = any(change.image.tag == to for change in candidate.changes)
        if not is_allowed:
            continue
        obstacle = find_obstacle(state, stack, candidate)
        if not obstacle:
            return candidate, first_obstacle
        first_obstacle = first_obstacle or obstacle
    return None, first_obstacle


def list_automatic_stacks(state: ClusterState) -> set[StackName]:
    """Return the stacks that have a service with automatic updates."""
    return {service.stack for service in list_automatic_services(state)}


def list_automatic_repositories(state: ClusterState) -> set[str]:
    """Return the upstream repositories of the services with automatic updates."""
    images = (find_upstream_image(state, service) for service in list_automatic_services(state))
    return {image.repository for image in images if image}


def list_automatic_services(state: ClusterState) -> list[Service]:
    """Return the services with automatic updates. Clones have none."""
    services = (stored.value for stored in state.services.values())
    return [service for service in services if service.spec.auto_update and not state.is_copy(service.stack)]


def find_reason_to_wait(state: ClusterState, stack: StackName) -> str:
    """Return why no automatic update of a stack may begin now. Empty if one may."""
    for number, stored in state.deployments.get(stack, {}).items():
        if not stored.value.status.is_outcome:
            return f"deployment {number} is {stored.value.status}"
    current = state.current_deployment(stack)
    if current is None or current.value.status is not DeploymentStatus.HEALTHY:
        return "the current deployment is not healthy"
    if any(service.is_stopped for service in list_services(state, stack)):
        return "services are stopped"
    return ""


def list_stopped_blockers(state: ClusterState, stack: StackName) -> list[str]:
    """Return the stopped services that keep the running ones from being updated. A wholly stopped stack has none."""
    services = list_services(state, stack)
    names = [service.spec.name for service in services if service.is_stopped]
    return sorted(names) if len(names) < len(services) else []


def is_any_under_way(state: ClusterState) -> bool:
    """Return whether an automatic update of any stack is under way. One that waits for a person is not."""
    for stored in state.tables[DEPLOYMENTS].objects.values():
        status = stored.value.status
        if stored.value.origin is Origin.UPDATE and not status.is_outcome and status is not DeploymentStatus.HELD:
            return True
    return False


def build_attempt(state: ClusterState, deployment: Deployment) -> Transaction:
    """Return the write that records the images of a new deployment as tried."""
    attempts = list(get_stack_updates(state, deployment.stack).attempts)
    for old, new in sorted({(update.old, update.new) for update in deployment.updates}):
        names = tuple(update.service for update in deployment.updates if (update.old, update.new) == (old, new))
        attempt = UpdateAttempt(
            deployment=deployment.number, at=deployment.created_at, services=names, old=old, new=new
        )
        attempts.append(attempt)
    record = StackUpdates(stack=deployment.stack, attempts=tuple(attempts[-ATTEMPTS_MAX:]))
    return build_write(record, state.tables[STACK_UPDATES].objects.get(deployment.stack))


def build_postponement(state: ClusterState, stack: StackName, problem: str, retry_at: float) -> Transaction:
    """Return the write that records why a stack's automatic update could not begin."""
    record = get_stack_updates(state, stack).model_copy(update={"problem": problem, "retry_at": retry_at})
    return build_write(record, state.tables[STACK_UPDATES].objects.get(stack), f"postpone the update of {stack}")
