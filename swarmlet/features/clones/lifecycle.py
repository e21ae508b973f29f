"""The leader's decisions about clones of every purpose: when one is complete, when it goes, and its removal.

Only the stack and the volumes that belong to the clone's name are ever removed. Whether a service has come
up is for the judge (`controllers.convergence`), which `find_unready_service` asks for sanitizers and test restores.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmlet.features.backup_records.records import tests_of
from swarmlet.features.clones.limits import find_exceeded_limit
from swarmlet.features.volumes.core.confinement import find_reported_limits, list_copies_on
from swarmlet.features.volumes.core.health import describe_progress
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.features.volumes.core.requests import build_volume_removals
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.backups import RestoreTestStep
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import Clone, CloneStep, Sanitizer
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.images import IMAGE_TAGS, ImageTag, owning_stack
from swarmlet.model.objects import Service
from swarmlet.model.observed import LimitKind
from swarmlet.model.quantities import format_duration
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.service.job import RunState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import OperationStep
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.convergence import Failed, Judge, Ready, Verdict
from swarmlet.workloads.controllers.jobs.one_off import one_off_id, start_one_off_run
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.holds import HoldOwner, build_hold_release
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

FAILED_KEPT_S = 900.0
"""Time to read the logs of a clone that has failed."""
SANITIZER_TIMEOUT_S = 6 * 3600.0
TEST_TIMEOUT_S = 24 * 3600.0
"""How long the clone of a backup test may take to get its data, and may then last.

The judge awaits some starts without a limit. Other clones expire, or have a user who sees them wait.
"""


class UnreadyService(NamedTuple):
    """A service of a clone that has not come up, with the judge's verdict."""

    service: Service
    verdict: Verdict


def advance_clones(inputs: ReconcileInput) -> Decisions:
    """Return the next transactions of each clone."""
    decisions = Decisions()
    for name, stored in inputs.state.clones.items():
        with decisions.isolate(f"clone {name}"):
            decisions.transactions += _advance(inputs, stored)
    # A test restore that a leader of version 4 or earlier has begun has a stack and volumes, but no `Clone` record.
    for stored_test in tests_of(inputs.state).values():
        name = stored_test.value.name
        if name not in inputs.state.clones and _has_test_ended(inputs.state, name):
            with decisions.isolate(f"clone {name}"):
                decisions.transactions += _remove_unrecorded(inputs, name)
    return decisions


def find_unready_service(inputs: ReconcileInput, services: Iterable[Service]) -> UnreadyService | None:
    """Return a service that has failed to start, or else one that is still awaited. None means that all are up."""
    judge = Judge(inputs)
    awaited = None
    for service in services:
        verdict = judge.decide(service)
        if isinstance(verdict, Failed):
            return UnreadyService(service, verdict)
        if not isinstance(verdict, Ready):
            awaited = UnreadyService(service, verdict)
    return awaited


def is_removed(state: ClusterState, name: StackName) -> bool:
    """Return whether nothing is left of a clone: neither its stack, its volumes nor its record."""
    return not (name in state.stacks or state.volumes_of_stack(name) or name in state.clones)


def describe_clone_progress(inputs: ReconcileInput, clone: Clone) -> str:
    """Describe what a clone is waiting for; empty if nothing."""
    if clone.step is CloneStep.SANITIZING:
        return "removing personal data"
    stored = filter(None, map(inputs.state.volume_operations.get, clone.operations))
    return "; ".join(
        describe_progress(inputs, operation.value) for operation in stored if not operation.value.is_finished
    )


def _advance(inputs: ReconcileInput, stored: Versioned[Clone]) -> Iterator[Transaction]:
    """Yield a clone's next transactions: clean up after its removal, remove it, or finish its current step."""
    state = inputs.state
    clone = stored.value
    if clone.name not in state.stacks:
        # The clone's stack has been removed. Its volumes go first, and the rest once they are gone.
        yield from build_volume_removals(inputs, clone.name)
        if not state.volumes_of_stack(clone.name):
            # Delete its record, and the tags of the images built for it. Garbage collection then deletes the images.
            tags = (tag for tag in state.tables[IMAGE_TAGS].objects.values() if _is_built_for(tag, stored))
            steps = [stored.build_delete(), *(tag.build_delete() for tag in tags)]
            yield merge_all(steps, f"the clone {clone.name} is removed")
    elif cause := _find_cause_of_removal(inputs, clone):
        removal = build_stack_removal(state, clone.name).with_preconditions(stored.unchanged_precondition)
        text = f"the clone {clone.name} was removed: {cause}"
        entry = build_activity(inputs.now, clone.name, text, kind=ActivityKind.ROLLOUT)
        yield merge_all([removal, entry], f"remove the clone {clone.name}: {cause}")
    elif not clone.exceeded_limit and (limit := find_exceeded_limit(inputs, clone.name)):
        # The node's report would not survive a restart of its agent.
        entry = build_activity(inputs.now, clone.name, limit, kind=ActivityKind.ROLLOUT, is_failure=True)
        yield merge_all([stored.build_update(exceeded_limit=limit), entry], f"clone {clone.name} has reached a limit")
    elif clone.purpose is ClonePurpose.BACKUP_TEST and _is_overdue(inputs, clone):
        outcome = "it was not restored" if clone.step is CloneStep.COPYING else "the start of its services did not end"
        yield _build_failure(inputs, stored, f"{outcome} within {format_duration(TEST_TIMEOUT_S)}")
    elif clone.step is CloneStep.COPYING:
        yield from _await_data(inputs, stored)
    elif clone.step is CloneStep.SANITIZING and clone.sanitizer:
        yield from _sanitize(inputs, stored, clone.sanitizer)


def _await_data(inputs: ReconcileInput, stored: Versioned[Clone]) -> Iterator[Transaction]:
    """Yield a clone's next step once the operations that fill its volumes have ended."""
    state = inputs.state
    clone = stored.value
    is_test = clone.purpose is ClonePurpose.BACKUP_TEST
    operations = [state.volume_operations[id_].value for id_ in clone.operations if id_ in state.volume_operations]
    if failed := next((operation for operation in operations if operation.step is OperationStep.FAILED), None):
        yield _build_failure(inputs, stored, f"its data was not {'restored' if is_test else 'copied'}: {failed.error}")
    elif all(operation.is_finished for operation in operations):
        yield _build_step(inputs, stored, CloneStep.SANITIZING if clone.sanitizer else CloneStep.CREATED)


def _is_overdue(inputs: ReconcileInput, clone: Clone) -> bool:
    counted_from = max(clone.step_since, inputs.clock_jumped_at)
    return clone.step is not CloneStep.FAILED and inputs.now - counted_from >= TEST_TIMEOUT_S


def _has_test_ended(state: ClusterState, name: StackName) -> bool:
    stored = tests_of(state).get(name)
    return stored is None or stored.value.step is RestoreTestStep.ENDED


def _remove_unrecorded(inputs: ReconcileInput, name: StackName) -> Iterator[Transaction]:
    """Yield the next step in the removal of a clone without a record: its stack, and then its volumes."""
    if name in inputs.state.stacks:
        yield build_stack_removal(inputs.state, name)
    else:
        yield from build_volume_removals(inputs, name)


def _is_built_for(tag: Versioned[ImageTag], clone: Versioned[Clone]) -> bool:
    """Return whether an image tag was pushed to the clone, and not to an earlier stack with the same name."""
    is_newer_than_clone = tag.created > clone.created
    return owning_stack(tag.value.repository) == clone.value.name and is_newer_than_clone


def _find_cause_of_removal(inputs: ReconcileInput, clone: Clone) -> str:
    """Return why a clone must be removed now, or an empty string."""
    if clone.purpose is ClonePurpose.BACKUP_TEST:
        # Even a failed or evicted clone stays until the test has recorded that as its result.
        return "its test has ended" if _has_test_ended(inputs.state, clone.name) else ""
    if clone.expires_at is not None and inputs.now >= clone.expires_at:
        return "it has expired"
    if clone.purpose is ClonePurpose.REHEARSAL and inputs.state.find_parent(clone) is None:
        # A rehearsal is a temporary clone on which a release is tried. It must not outlive its parent, or the users of
        # a new stack with the parent's name would get access to it.
        return "its stack was removed"
    if clone.step is CloneStep.FAILED:
        return "it has failed" if inputs.now - clone.step_since >= FAILED_KEPT_S else ""

    for node, limit in find_reported_limits(inputs, clone.name).items():
        # A node has no say about the clones of other nodes.
        if limit.kind is LimitKind.EVICTED and limit.copy_id in list_copies_on(inputs.state, node):
            return f"production needs the space on {node_name(inputs.state, node)}"
    return ""


def _sanitize(inputs: ReconcileInput, stored: Versioned[Clone], sanitizer: Sanitizer) -> Iterator[Transaction]:
    """Run the command that removes personal data from a clone, and then let its held services start."""
    state = inputs.state
    clone = stored.value
    service = service_id(clone.name, sanitizer.service)
    # The revision that created the clone makes the name unique, so a run of an earlier clone is never reused.
    run_name = f"sanitize-{stored.created}"
    if sanitizer_run := state.one_off_runs.get(one_off_id(service, run_name)):
        if sanitizer_run.value.state is RunState.SUCCEEDED:
            yield _build_step(inputs, stored, CloneStep.CREATED).merge(
                build_hold_release(state, clone.name, inputs.now, [HoldOwner.SANITIZER])
            )
        elif not sanitizer_run.value.state.is_active:
            error = f"its sanitizer did not succeed ({sanitizer_run.value.reason})"
            yield _build_failure(inputs, stored, error, command=f"swarmlet logs {service}")
        return

    # The sanitizer has not started yet. Services with a `hold` start after it, and all others must be healthy first.
    prerequisites = [other for other in list_services(state, clone.name) if not other.hold]
    if unready := find_unready_service(inputs, prerequisites):
        if isinstance(unready.verdict, Failed):
            error = f"{unready.service.spec.name} did not start ({unready.verdict.reason})"
            yield _build_failure(inputs, stored, error, command=f"swarmlet diagnose {clone.name}")
        return
    try:
        yield start_one_off_run(
            state, service, run_name, sanitizer.overrides, SANITIZER_TIMEOUT_S, inputs.now, needs_dependencies=False
        )
    except AdmissionError as error:
        yield _build_failure(inputs, stored, f"its sanitizer cannot run: {error}")


def _build_step(inputs: ReconcileInput, stored: Versioned[Clone], step: CloneStep, error: str = "") -> Transaction:
    reason = f"clone {stored.value.name}: {error or step}"
    return stored.build_update(reason, step=step, step_since=inputs.now, operations=(), error=error)


def _build_failure(inputs: ReconcileInput, stored: Versioned[Clone], error: str, command: str = "") -> Transaction:
    """Fail a clone. `command` shows more, and is not offered for a temporary clone, which is gone by then."""
    if command and not inputs.state.is_temporary_clone(stored.value.name):
        error = f"{error}: see '{command}'"
    return _build_step(inputs, stored, CloneStep.FAILED, error[:REASON_CHARS_MAX])
