"""The admission chain: apply defaults, then validation rules, then security policies.

A rule is a small function from a review to one-line refusals; all are reported together. It checks only what the change
introduces, so an existing problem never blocks scaling. Policies are stricter and check the whole of a service that
changes or grows. The result is valid only while the state it read is unchanged, so `admitted` returns transaction
guards.
"""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.objects import NODES, SERVICES, STACKS, PortsTaken
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Compare, Operation, write
from swarmlet.workloads.admission import ingress, nodes, ports, secrets, services
from swarmlet.workloads.admission.change import NOTHING_KNOWN, AdmissionContext, DesiredChange, Review, Who
from swarmlet.workloads.admission.policies.enforcement import policies_allow_it, policy_keys
from swarmlet.workloads.admission.refusals import AdmissionRefusal, Refused

Rule = Callable[[Review], Iterator[AdmissionRefusal]]
RULES: tuple[Rule, ...] = (
    services.everybody_can_read_them,
    services.numbers_can_be_set,
    services.numbers_are_possible,
    services.jobs_are_not_restarted,
    services.dependencies_end,
    services.pods_fit,
    secrets.secrets_are_granted,
    ports.ports_are_free,
    ports.ports_are_not_the_nodes,
    ingress.places_are_free,
    nodes.labels_can_be_named,
    nodes.labels_are_few,
    nodes.only_the_gone_are_forgotten,
    services.runs_have_their_turn,
)
POLICIES: tuple[Rule, ...] = (policies_allow_it,)
"""Security policy checks, which run only if the change passes all rules."""


class Admitted(NamedTuple):
    """An accepted change, with the guards and extra operations to commit it with."""

    change: DesiredChange
    compares: tuple[Compare, ...]
    """Guards on everything that admission read."""
    operations: tuple[Operation, ...]
    """Extra writes that make concurrent claims of ports or routes conflict."""


def admitted(
    state: ClusterState,
    change: DesiredChange,
    who: Who = Who.PERSON,
    context: AdmissionContext = NOTHING_KNOWN,
    now: float = math.inf,
) -> Admitted:
    """Validate a change and return it with defaults filled in. Raises `Refused`.

    `now` is wall-clock time. Without it, no policy exception applies.
    """
    review = Review(state, change, who, context, now)
    review = replace(review, change=ports.with_numbers(review))
    for checks in (RULES, POLICIES):
        if refusals := [refusal for rule in checks for refusal in rule(review)]:
            raise Refused(*refusals)
    compares, operations = _of_others(review)
    compares += tuple(Compare(key, state.revision_of(key)) for key in sorted(policy_keys(review)))
    return Admitted(review.change, (*_read(state, review.change), *compares), operations)


def _of_others(review: Review) -> tuple[tuple[Compare, ...], tuple[Operation, ...]]:
    """Return the guard and write that serialize claims of ports and ingress routes across stacks."""
    places = ingress.new_places(review)
    if not places and not ports.new_claims(review):
        return (), ()
    taken = write(PortsTaken(by=min(review.change.services)), review.state.ports_taken)
    # Reclaiming ports reserved for a rollback needs no write, so concurrent rollbacks do not conflict.
    takes_any = bool(places or ports.new_claims(review, but_returned=True))
    return taken.compares, taken.operations if takes_any else ()


def _read(state: ClusterState, change: DesiredChange) -> list[Compare]:
    """Guard the changed objects, the rest of a deployed stack and the other members of affected pods."""
    ids, stacks = {*change.services}, [change.declares] if change.declares else []
    pods = {(id_.partition(".")[0], spec.template.pod) for id_, spec in change.services.items() if spec.template.pod}
    if pods or stacks:
        for id_, each in state.services.items():
            if each.value.stack in stacks or (each.value.stack, each.value.spec.template.pod) in pods:
                ids.add(id_)
    keys = [
        *(SERVICES + id_ for id_ in ids),
        *(NODES + id_ for id_ in change.nodes),
        *(STACKS + name for name in stacks),
    ]
    return [Compare(key, state.revision_of(key)) for key in sorted(keys)]
