"""The form of the rules: filters that refuse nodes, scores that rank those which are left, and allocators, which give
the task on the chosen node what no other task may have at the same time.

A rule is asked once per request what it has to do with such a task (as `PreFilter` and `PreScore` of Kubernetes'
framework are) and answers with what is then asked per node; a rule that has nothing to do with it costs nothing.

What `ClusterCapacity` relies on:
- A filter never turns from no to yes because another task of the same request was placed.
- What a rule says of a node changes only when a task is placed in the node's place: on the node itself, or, where it
  names an attribute in `per`, on any node with the same value of it; there it says the same of all these nodes.
- What a rule `per` an attribute says never gets better when a task of the same request is placed.
"""

from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from swarmlet.model.service.placement import NODE_ID
from swarmlet.workloads.scheduler.nodes import Allocated, Cluster, NodeAccount, PlacementRequest


class Refusing(Struct, frozen=True):
    refusal: Callable[[NodeAccount], str | None]
    """Why the task can't go there, in words for people; None if this rule has nothing against it."""
    per: str = NODE_ID
    fixed: bool = False
    """It looks at nothing that changes as tasks are placed."""


class Ranking(Struct, frozen=True):
    value: Callable[[NodeAccount], float]
    """Lower is better."""
    explain: Callable[[NodeAccount], str]
    """What the number is made of, in words for people."""
    per: tuple[str, ...] = (NODE_ID,)
    """The attributes whose values make the places that it looks at."""
    own: Callable[[NodeAccount], float] | None = None
    """Where these are the node and wider places: the node's part. The rest is the same all over a place."""


Filter = Callable[[PlacementRequest, Cluster], Iterable[Refusing]]
Score = Callable[[PlacementRequest, Cluster], Iterable[Ranking]]
Allocator = Callable[[PlacementRequest, NodeAccount, Cluster], Allocated]
"""By kind, the ids of what is to be the task's own on the node; nothing where it asks for none. They are held, as
`NodeAccount.is_held` says, until the task is gone."""


class Rules(Struct, frozen=True):
    filters: Sequence[Filter]
    """In the order in which they are asked: the first refusal is the reason given."""
    scores: Sequence[Score]
    """A later one decides only what earlier ones leave equal."""
    allocators: Sequence[Allocator] = ()


def name_of(rule: Filter | Score) -> str:
    """For people."""
    return rule.__name__.replace("_", "-")


Rank = tuple[float | str, ...]
"""What nodes are ordered by: the scores, then name and id."""


class Prepared(Struct, frozen=True):
    """All rules that have to do with one request."""

    filters: Sequence[tuple[Filter, Refusing]]
    scores: Sequence[tuple[Score, Ranking]]

    @classmethod
    def of(cls, request: PlacementRequest, cluster: Cluster, rules: Rules) -> "Prepared":
        return cls(
            [(rule, refusing) for rule in rules.filters for refusing in rule(request, cluster)],
            [(rule, ranking) for rule in rules.scores for ranking in rule(request, cluster)],
        )

    @property
    def looks_beyond_nodes(self) -> bool:
        """What a filter says of a node may change with what happens on another one."""
        return any(refusing.per != NODE_ID for _rule, refusing in self.filters)

    def refusal(self, node: NodeAccount) -> str | None:
        for _rule, refusing in self.filters:
            reason = refusing.refusal(node)
            if reason is not None:
                return reason
        return None

    def rank(self, node: NodeAccount) -> Rank:
        return (*[ranking.value(node) for _rule, ranking in self.scores], node.name, node.id)
