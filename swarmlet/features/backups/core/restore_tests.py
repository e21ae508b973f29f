"""The leader's decisions about test restores: their queue, and their results.

A test restores a set into a clone of its stack, which `clones.lifecycle` fills and removes. The restore fails unless
the files match their manifest. The test passes once the services that write to those volumes are healthy on them.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence

from swarmlet.errors import escape_unprintable
from swarmlet.features.backup_records.records import build_state_outdated, find_set, records_of, tests_of
from swarmlet.features.backup_records.schedules import policy_of_set
from swarmlet.features.backups.core.methods import policy_of
from swarmlet.features.clones.lifecycle import find_unready_service, is_removed
from swarmlet.features.clones.limits import find_exceeded_limit
from swarmlet.features.volumes.core.confinement import find_reported_limits
from swarmlet.model.backups import (
    ERROR_CHARACTERS_MAX,
    Backup,
    BackupMethod,
    BackupRequest,
    RestoreTest,
    RestoreTestMode,
    RestoreTestRun,
    RestoreTestStep,
)
from swarmlet.model.clone_purposes import (
    ClonePurpose,
    name_temporary_clone,
)
from swarmlet.model.clones import CloneStep
from swarmlet.model.databases import identify_image
from swarmlet.model.ids import ServiceId, StackName, VolumeId
from swarmlet.model.observed import LimitKind
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import find_initializing_volumes, list_written_volumes
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.convergence import Failed
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import list_skippable_services
from swarmlet.workloads.controllers.stacks.lifecycle import require_activated

TESTS_MAX = 2
"""The number of slots for concurrent tests. Each stack runs at most one test at a time."""
SLOT_TIMEOUT_S = 300.0
"""A test that stays in one step for longer gives up its slot, so that it does not block the tests of other stacks."""


def build_test_start(
    state: ClusterState, stack: StackName, set_id: str, volumes: Sequence[Volume], now: float
) -> Transaction:
    """Queue a test restore of a backup set, which holds the backups that were taken together from `volumes`."""
    name = _name_test(state, stack, set_id)
    # A test that a user has requested checks at least the files, even if the policy asks for no tests.
    starts_services = bool(volumes) and policy_of_set(volumes).test is RestoreTestMode.START
    mode = RestoreTestMode.START if starts_services else RestoreTestMode.FILES
    test = RestoreTestRun(name=name, stack=stack, set_id=set_id, mode=mode, step_since=now)
    steps = [build_write(test, None)]

    # Delete the queued tests of the same volumes that have not begun, so that tests do not pile up.
    volume_names = {volume.name for volume in volumes}
    for stored in tests_of(state).values():
        other = stored.value
        if other.step is RestoreTestStep.PENDING and volume_names & find_set(state, other.stack, other.set_id).keys():
            steps.append(stored.build_delete())
    return merge_all(steps, f"test a backup in {name}")


def list_completed_services(
    state: ClusterState, stack: StackName, backups: Mapping[str, Backup], now: float
) -> list[str]:
    """Return the names of the services, such as migrations, whose effects a set of backups already has.

    A test does not run them again, since many migrations fail the second time.
    """
    taken_at = min(backup.created_at for backup in backups.values())
    earlier = [entry for entry in state.list_activated_deployments(stack) if entry.activated_at <= taken_at]
    if not earlier or stack not in state.stacks:
        return []
    deployment = require_activated(state, stack, earlier[-1].number, now)

    names = []
    for service in list_skippable_services(state, stack):
        name = service.spec.name
        has_completed = name in deployment.completed and deployment.services.get(name) == service.spec
        # A volume that is not in the backup starts empty, and the service may have to fill it.
        if has_completed and list_written_volumes(state, service) <= backups.keys():
            names.append(name)
    return names


def select_next_test(inputs: ReconcileInput) -> Versioned[RestoreTestRun] | None:
    """Return the oldest queued test that may begin now, or None if all slots are taken or its stack is being tested."""
    if inputs.state.is_any_node_rebooting:
        return None  # that node may have the backup
    tests = sorted(tests_of(inputs.state).values(), key=lambda stored: stored.created)
    used_slot_count = 0
    busy_stacks = set()
    for stored in tests:
        test = stored.value
        if test.step is RestoreTestStep.PENDING:
            continue
        # A test that is stuck in one step gives up its slot, so that it does not block the tests of other stacks.
        clone = inputs.state.clones.get(test.name)
        progressed_at = max(test.step_since, clone.value.step_since) if clone else test.step_since
        holds_slot = inputs.now - progressed_at < SLOT_TIMEOUT_S
        if holds_slot:
            used_slot_count += 1
        # An ended test, whose copy is being removed, blocks its stack only for as long as it holds a slot.
        if holds_slot or not _has_ended(test):
            busy_stacks.add(test.stack)
    if used_slot_count >= TESTS_MAX:
        return None

    for stored in tests:
        if stored.value.step is RestoreTestStep.PENDING and stored.value.stack not in busy_stacks:
            return stored
    return None


def advance_test(inputs: ReconcileInput, stored: Versioned[RestoreTestRun]) -> Iterator[Transaction]:
    """Yield the next transactions of a test, if it has begun."""
    state = inputs.state
    test = stored.value
    if test.step is RestoreTestStep.PENDING:
        return
    if _has_ended(test):
        if is_removed(state, test.name):
            yield stored.build_delete(f"the test restore {test.name} is over")
        return
    if test.name not in state.clones:
        yield _build_repetition(inputs, stored)
        return

    clone = state.clones[test.name].value
    if test.name not in state.stacks:
        yield build_test_result(inputs, stored, "its copy of the stack was removed")
    elif any(limit.kind is LimitKind.EVICTED for limit in find_reported_limits(inputs, test.name).values()):
        yield build_test_result(inputs, stored, "its copy of the stack was evicted")
    elif clone.step is CloneStep.FAILED:
        yield build_test_result(inputs, stored, clone.error)
    elif clone.step is CloneStep.CREATED:
        yield from _conclude(inputs, stored)


def build_test_result(inputs: ReconcileInput, stored: Versioned[RestoreTestRun], error: str) -> Transaction:
    """End a test, and record its result on each tested backup. An empty `error` means that the test passed."""
    state = inputs.state
    test = stored.value
    limit = find_exceeded_limit(inputs, test.name) if error else ""
    if limit:
        error = f"the backup could not be tested, and may be intact. {limit.removesuffix('.')}"
    error = escape_unprintable(error)[:ERROR_CHARACTERS_MAX]
    steps = [stored.build_update(step=RestoreTestStep.ENDED, step_since=inputs.now)]
    repositories_with_failure: set[str] = set()
    for name, backup in find_set(state, test.stack, test.set_id).items():
        has_started = bool(test.services) and not error
        result = RestoreTest(
            backup=backup.id,
            finished_at=inputs.now,
            error=error,
            has_started_services=has_started,
            is_inconclusive=bool(limit),
        )
        record = records_of(state)[name]
        tested_backup = backup.model_copy(update={"test": result})
        backups = tuple(tested_backup if other == backup else other for other in record.value.backups)
        fields: dict[str, object] = {"backups": backups}

        # If a dump that swarmlet chose by itself has failed its test, the volume is backed up again as files.
        is_automatic = name in state.volumes and policy_of(state.volumes[name].value).method is BackupMethod.AUTO
        has_test_begun = test.step is not RestoreTestStep.PENDING  # otherwise the dump is not the cause
        if error and is_automatic and backup.method.is_dump and has_test_begun:
            request = BackupRequest(repository=backup.repository, is_tested=True, avoids_dump=True)
            fields |= {"request": request, "dump_error": f"its test restore failed: {error}"}
            # An untested dump is not relied on either, but the next backup may try one again.
            if not limit:
                fields["unusable_dumps_of"] = record.value.owner_of(backup)  # the volume's id
        steps.append(record.build_update(**fields))
        if error:
            repositories_with_failure.add(backup.repository)

    # Have the cluster state saved again in these repositories, so that a restored cluster knows of the failed test.
    for repository in repositories_with_failure:
        steps.append(build_state_outdated(state, repository, inputs.now))
    outcome = f"failed: {error}" if error else "passed"
    return merge_all(steps, f"test restore {test.name} {outcome}")


def _has_ended(test: RestoreTestRun) -> bool:
    return test.step is RestoreTestStep.ENDED


def _name_test(state: ClusterState, stack: StackName, seed: str) -> StackName:
    token = hashlib.sha256(f"{seed} {state.revision}".encode()).hexdigest()[:6]
    return name_temporary_clone(ClonePurpose.BACKUP_TEST, stack, token)


def _build_repetition(inputs: ReconcileInput, stored: Versioned[RestoreTestRun]) -> Transaction:
    """End a test whose clone has no record, because an older leader began it, and queue it again.

    Writing a record for the running copy would change the id under which nodes keep its files (`identify_copy`).
    """
    test = stored.value
    name = _name_test(inputs.state, test.stack, test.name)
    repetition = RestoreTestRun(name=name, stack=test.stack, set_id=test.set_id, mode=test.mode, step_since=inputs.now)
    end = stored.build_update(step=RestoreTestStep.ENDED, step_since=inputs.now)
    return merge_all([end, build_write(repetition, None)], f"repeat the test restore {test.name} in {name}")


def _conclude(inputs: ReconcileInput, stored: Versioned[RestoreTestRun]) -> Iterator[Transaction]:
    """Yield the result of a test whose data is restored, once the judge has one for its services.

    A test without services checks only the files, and so passes at once.
    """
    state = inputs.state
    test = stored.value
    if not all(service in state.services for service in test.services):
        yield build_test_result(inputs, stored, "its copy of the stack was removed")
        return

    unready = find_unready_service(inputs, [state.services[service].value for service in test.services])
    if unready is None:
        # The first start on a volume is over only when the volume's node says so.
        initializing_volumes = find_initializing_volumes(state)
        if not any(_mounts_any(state, service, initializing_volumes) for service in test.services):
            yield build_test_result(inputs, stored, error="")
    elif isinstance(unready.verdict, Failed):
        yield build_test_result(inputs, stored, _describe_failure(unready.service.spec, unready.verdict))


def _mounts_any(state: ClusterState, service: ServiceId, volumes: set[VolumeId]) -> bool:
    """Return whether any task of a service mounts one of the volumes."""
    for stored in state.tasks_of(service):
        task = stored.value
        if any(ref.id in volumes for ref in task.volumes.values()):
            return True
    return False


def _describe_failure(spec: ServiceSpec, failure: Failed) -> str:
    """Return the error message of a test whose service did not start."""
    summary = f"{spec.name} did not start on the restored data ({failure.reason})"
    is_known_database = identify_image(spec.template.image) is not None
    if is_known_database:
        return summary
    return f"{summary}: if it needs the internet or its host's files, write 'test: files' in the backup policy"
