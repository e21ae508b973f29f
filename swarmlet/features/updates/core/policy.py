"""Decides whether an update may be applied, and which one begins by itself.

Invariants:
- An image is judged at most once. The attempt is recorded in the transaction that creates its deployment.
- An automatic update supersedes no deployment but an automatic update that is held. So no hold is final.
- Only one in the cluster is rehearsed or rolled out at a time. Trials overlap, since they take a day.
"""

from collections.abc import Iterator, Sequence

from swarmlet._util.backoff import Backoff
from swarmlet.features.updates.core.candidates import Candidate, Change, Group
from swarmlet.features.updates.core.sources import NotEditable
from swarmlet.features.updates.core.watches import find_upstream_image, get_watch
from swarmlet.model.deployments import DEPLOYMENTS, Deployment, DeploymentStatus, Origin, RiskKind
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.objects import Service
from swarmlet.model.probation import PROBATION_LEVEL, PROBATION_S
from swarmlet.model.quantities import format_duration
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.model.updates import ATTEMPTS_MAX, STACK_UPDATES, StackUpdates, UpdateAttempt
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.lifecycle import build_end

TRIAL_S_MAX = 86_400.0
"""How much of its delay an update spends on trial. A day has every nightly job, and two clones are not free."""
TRIAL_DELAY_S_MIN = 60.0
"""A shorter delay leaves no time for a trial."""
BUILD_LEAD_S_MAX = 180 * 86_400.0
"""A newer version may have been built this long before the running one, whose series may still get fixes."""
RETRY = Backoff(initial_s=900.0, max_s=7 * 86_400.0)
PASSING_RISKS = (RiskKind.NOT_REHEARSED, RiskKind.LONG_LOCK, RiskKind.CANNOT_BE_UNDONE)
"""The risks that a busy or full server can cause."""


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
    if lead_s := max(_measure_build_lead(state, change) for change in candidate.changes):
        cause = f"it was built {format_duration(round(lead_s))} before the running image, so its number may be wrong"
        return f"{cause}: to take it, change it in your files"
    return ""


def _measure_build_lead(state: ClusterState, change: Change) -> float:
    """Return how much earlier a new image was built than the one that it replaces, if that is too much. Else 0."""
    old = change.member.image
    for sighting in get_watch(state, old.repository).sightings:
        if sighting.tag == old.tag and sighting.built_at and change.sighting.built_at:
            lead_s = sighting.built_at - change.sighting.built_at
            return lead_s if lead_s > BUILD_LEAD_S_MAX else 0.0
    return 0.0


def find_attempt(state: ClusterState, stack: StackName, candidate: Candidate) -> int | None:
    """Return the number of the last deployment that has had one of a candidate's images, if any has."""
    earlier_images = _list_earlier_images(state, stack, {change.member.name for change in candidate.changes})
    numbers = [number for number, image in earlier_images if _has_image(candidate, image)]
    return max(numbers, default=None)


def _list_earlier_images(state: ClusterState, stack: StackName, names: set[str]) -> Iterator[tuple[int, str]]:
    """Yield the images that some services have tried or left, each with the number of that deployment."""
    history = state.deployments.get(stack, {})
    is_any_held = any(is_replaceable(stored.value) for stored in history.values())
    attempts = [attempt for attempt in get_stack_updates(state, stack).attempts if names & set(attempt.services)]
    last_attempts = {(attempt.old, attempt.new): attempt for attempt in attempts}
    for attempt in last_attempts.values():
        stored = history.get(attempt.deployment)
        # An update that another deployment has displaced is tried again. It does not displace a held one in turn, or
        # the two would never stop.
        was_displaced = stored and stored.value.status is DeploymentStatus.SUPERSEDED and not stored.value.is_activated
        if was_displaced and not is_any_held:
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
        if not stored.value.status.is_outcome and not is_replaceable(stored.value):
            return f"deployment {number} is {stored.value.status}"
    current = state.current_deployment(stack)
    if current is None or current.value.status is not DeploymentStatus.HEALTHY:
        return "the current deployment is not healthy"
    if any(service.is_stopped for service in list_services(state, stack)):
        return "services are stopped"
    return ""


def is_replaceable(deployment: Deployment) -> bool:
    """Return whether a deployment is an automatic update that is held, and that nobody has begun to approve."""
    return (
        deployment.origin is Origin.UPDATE and deployment.status is DeploymentStatus.HELD and not deployment.approvals
    )


def is_previous_unsettled(state: ClusterState, stack: StackName, delay_s: float, now: float) -> bool:
    """Return whether a stack's last update is on probation. Another one would take the blame for its harm."""
    current = state.current_deployment(stack)
    probation = current.value.probation if current and current.value.updates else None
    return probation is not None and probation.is_open and now < probation.began_at + min(delay_s, PROBATION_S)


def find_trial_s(state: ClusterState, delay_s: float) -> float:
    """Return how long before the end of its delay an update begins, so that it has a trial. 0 if it has none."""
    has_trial = delay_s >= TRIAL_DELAY_S_MIN and state.active_feature_level >= PROBATION_LEVEL
    return min(delay_s, TRIAL_S_MAX) if has_trial else 0.0


def build_retries(state: ClusterState, stack: StackName, now: float) -> Iterator[Transaction]:
    """Yield the end of a held update whose obstacle may have passed, so that it is tried again."""
    attempts = get_stack_updates(state, stack).attempts
    for stored in state.deployments.get(stack, {}).values():
        held = stored.value
        risks = held.unapproved_risks
        # One that awaits data goes on by itself.
        may_pass = all(risk.kind in PASSING_RISKS and not risk.awaited_volumes for risk in risks)
        if not is_replaceable(held) or not may_pass:
            continue
        attempt_count = sum(attempt.new == held.updates[0].new for attempt in attempts)
        # Each pause is four times the one before, since every failure notifies the owner.
        if now >= held.timeline[-1].at + RETRY.delay_s(2 * max(attempt_count, 1) - 1):
            yield build_end(state, stored, DeploymentStatus.SUPERSEDED, now, "it is tried again")


def find_ripe_update(state: ClusterState, stack: StackName, now: float) -> Versioned[Deployment] | None:
    """Return the update that has passed its rehearsal early, and whose delay has ended since."""
    for stored in state.deployments.get(stack, {}).values():
        if 0 < stored.value.ripe_at <= now and stored.value.awaits_window(now):
            return stored
    return None


def build_release(state: ClusterState, stored: Versioned[Deployment], window: str, now: float) -> Transaction:
    """Return the transaction that lets a ripe update go on, or ends it if its registry no longer has its images."""
    for update in stored.value.updates:
        image = ImageReference.parse(update.new)
        assert image is not None, "an update has pinned images"
        sightings = get_watch(state, image.repository).sightings
        if not any((sighting.tag, sighting.digest) == (image.tag, image.digest) for sighting in sightings):
            reason = f"its registry has withdrawn or replaced {image.repository}:{image.tag}"
            return build_end(state, stored, DeploymentStatus.SUPERSEDED, now, reason)
    return stored.build_update(f"the update of {stored.value.stack} is due", ripe_at=0.0, window=window)


def build_lag(
    state: ClusterState, stack: StackName, groups: Sequence[Group], delay_s: float, now: float
) -> Transaction:
    """Return the write that records since when a stack lacks an automatic update, for whatever reason."""
    due_times = []
    for group in groups:
        limit = group.auto_update
        candidates = [candidate for candidate in group.candidates if limit and candidate.kind.rank <= limit.rank]
        due_times += [candidate.seen_at + delay_s for candidate in candidates]
    behind_since = min((due_at for due_at in due_times if due_at <= now), default=0.0)
    record = get_stack_updates(state, stack)
    if behind_since == record.behind_since or state.active_feature_level < PROBATION_LEVEL:
        return Transaction((), ())
    updated = record.model_copy(update={"behind_since": behind_since})
    return build_write(updated, state.tables[STACK_UPDATES].objects.get(stack), f"note the updates that {stack} lacks")


def list_stopped_blockers(state: ClusterState, stack: StackName) -> list[str]:
    """Return the stopped services that keep the running ones from being updated. A wholly stopped stack has none."""
    services = list_services(state, stack)
    names = [service.spec.name for service in services if service.is_stopped]
    return sorted(names) if len(names) < len(services) else []


def is_any_under_way(state: ClusterState) -> bool:
    """Return whether an automatic update of any stack is under way. One that only waits is not."""
    for deployment in (stored.value for stored in state.tables[DEPLOYMENTS].objects.values()):
        status = deployment.status
        is_rehearsed_early = status is DeploymentStatus.QUEUED and deployment.ripe_at > 0 and deployment.binding_report
        is_waiting = status is DeploymentStatus.HELD or deployment.is_in_trial or is_rehearsed_early
        if deployment.origin is Origin.UPDATE and not status.is_outcome and not is_waiting:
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
    behind_since = get_stack_updates(state, deployment.stack).behind_since
    record = StackUpdates(stack=deployment.stack, attempts=tuple(attempts[-ATTEMPTS_MAX:]), behind_since=behind_since)
    return build_write(record, state.tables[STACK_UPDATES].objects.get(deployment.stack))


def build_postponement(state: ClusterState, stack: StackName, problem: str, retry_at: float) -> Transaction:
    """Return the write that records why a stack's automatic update could not begin."""
    record = get_stack_updates(state, stack).model_copy(update={"problem": problem, "retry_at": retry_at})
    return build_write(record, state.tables[STACK_UPDATES].objects.get(stack), f"postpone the update of {stack}")
