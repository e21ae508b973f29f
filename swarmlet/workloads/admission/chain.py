"""The chain itself: defaults first, then rules, then policies; all that speaks against a change is told at once.

A rule is a small named function: from what it reviews to refusals, which say why in one line. It judges what the change
brings, never what is so already: nobody is kept from scaling by an old fault. What was admitted holds as long as what
was read stays as it was, so `admitted` gives the comparisons to write it with. Policies are stricter: they judge
the whole of a service that changes or grows.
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
"""What is possible and yet not allowed here. They are asked about changes that break no rule."""


class Admitted(NamedTuple):
    change: DesiredChange
    compares: tuple[Compare, ...]
    """Of all that was read for it: it is written only where that is still so."""
    operations: tuple[Operation, ...]
    """To be written with it: what tells others that it took something."""


def admitted(
    state: ClusterState,
    change: DesiredChange,
    who: Who = Who.PERSON,
    context: AdmissionContext = NOTHING_KNOWN,
    now: float = math.inf,
) -> Admitted:
    """The change as it may be made, with what it leaves open filled in. Raises `Refused`.

    `now`: wall time. Without it no exception from a policy counts.
    """
    review = Review(state, change, who, context, now)
    review = replace(review, change=ports.with_numbers(review))
    for judges in (RULES, POLICIES):
        if refusals := [refusal for rule in judges for refusal in rule(review)]:
            raise Refused(*refusals)
    compares, operations = _of_others(review)
    compares += tuple(Compare(key, state.revision_of(key)) for key in sorted(policy_keys(review)))
    return Admitted(review.change, (*_read(state, review.change), *compares), operations)


def _of_others(review: Review) -> tuple[tuple[Compare, ...], tuple[Operation, ...]]:
    """Rules that look at other stacks hold only as long as these take no port meanwhile, and no host and path."""
    places = ingress.new_places(review)
    if not places and not ports.new_claims(review):
        return (), ()
    taken = write(PortsTaken(by=min(review.change.services)), review.state.ports_taken)
    # What was kept for a service needs no word to others; and of two that go back at once neither is in the way.
    takes_any = bool(places or ports.new_claims(review, but_returned=True))
    return taken.compares, taken.operations if takes_any else ()


def _read(state: ClusterState, change: DesiredChange) -> list[Compare]:
    """What changes, and beside what it was judged: the rest of a stack that is declared, and of its pods."""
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
