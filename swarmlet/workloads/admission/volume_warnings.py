"""Warnings about an admitted change: leases with too few voters, and rollouts forced to stop-first."""

from collections.abc import Iterable, Iterator, Sequence

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import Mount
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import claims_of, is_node_local
from swarmlet.model.warnings import WarningKind, WarningText

WARNINGS_MAX = 20


def volume_warnings(before: ClusterState, stack: str, transaction: Transaction) -> list[WarningText]:
    """Return the warnings for a transaction that changes a stack's services."""
    changed_ids = []
    for key in transaction.final_values():
        if key.startswith(f"{SERVICES}{stack}."):
            changed_ids.append(ServiceId(key.removeprefix(SERVICES)))
    if not changed_ids:
        return []
    return changed_service_warnings(before, before.after(transaction), changed_ids)


def changed_service_warnings(
    before: ClusterState, after: ClusterState, changed_ids: Sequence[ServiceId]
) -> list[WarningText]:
    """Return the warnings for the services that a change writes, given the states before and after it."""
    old_services = {id_: before.services[id_].value for id_ in changed_ids if id_ in before.services}
    new_services = {id_: after.services[id_].value for id_ in changed_ids if id_ in after.services}

    warnings: list[WarningText] = []
    for id_, new in new_services.items():
        warnings += single_voter_warnings(after, [new])
        previous = old_services.get(id_)
        if previous is None or previous.revision != new.revision or previous.spec.rollout != new.spec.rollout:
            warnings += _rollout_warnings(after, new)
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def single_voter_warnings(state: ClusterState, services: Iterable[Service]) -> list[WarningText]:
    """Return a warning for each service that needs a lease, if the loss of one Raft voter would end the quorum.

    A lease is the leader's time-limited permission to run a task, so such tasks stop when there is no leader.
    """
    roles = [role for role in map(state.role_of, state.identities) if role is not None]
    voter_count = len(state.voter_list.value.nodes) if state.voter_list else roles.count(NodeRole.VOTER)
    is_single_node = len(roles) < 2
    survives_voter_loss = voter_count >= 3
    if is_single_node or survives_voter_loss:
        return []

    warnings = []
    for service in services:
        if service.spec.template.needs_lease:
            warnings.append(
                WarningKind.LEASE_WITH_FEW_VOTERS.describe(
                    f"{service.id} does not survive the loss of a voter: an exclusive service or the writer of a "
                    "replicated volume stops on every node without a quorum. Failover takes three voters"
                )
            )
    return warnings


def _rollout_warnings(state: ClusterState, service: Service) -> Iterator[WarningText]:
    """Warn if a volume forces a service to stop each old task before it starts the new one, despite its settings."""
    spec = service.spec
    written_mount = _find_single_writer_mount(state, service)
    if written_mount is None or spec.job is not None:
        return

    # Warn about start-first only if the user has chosen it. That is certain for a volume in the Compose file, which
    # makes stop-first the default. With a VOLUME that only the image declares, start-first may just be the default.
    is_in_compose_file = written_mount in spec.template.mounts
    has_chosen_start_first = spec.rollout.update.order is UpdateOrder.START_FIRST and is_in_compose_file
    if spec.rollout.blue_green:
        overridden_setting = "not blue-green"
    elif has_chosen_start_first:
        overridden_setting = "not start-first"
    elif spec.rollout.canary:
        overridden_setting = "also in its canary steps"
    else:
        return

    warning = (
        f"{service.id} is updated stop-first, {overridden_setting}, because two tasks of a replica must not write to "
        f"{written_mount.target} at once"
    )
    if spec.max_unavailable.count_for(spec.replicas) == 0:
        warning += "; 'max_unavailable: 0' will block its updates"
    yield WarningKind.FORCED_STOP_FIRST.describe(warning)


def _find_single_writer_mount(state: ClusterState, service: Service) -> Mount | None:
    """Return the first mount that an old and a new task of a replica must not write to at once."""
    for claim in claims_of(state, service, 1):
        if not claim.mount.read_only and (claim.mount.needs_lease or is_node_local(state, claim)):
            return claim.mount
    return None
