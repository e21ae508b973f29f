"""Adds to each ingress rule the volumes for which its responses are held. Pure."""

from swarmlet.dataplane.ingress.rules import GatedVolume, Rule
from swarmlet.model.gated_volumes import map_gated_volumes
from swarmlet.model.state import ClusterState


class RuleGates:
    """Remembers its last result, since the tables are also sent after each change of gossip."""

    def __init__(self) -> None:
        self._inputs: tuple[int, tuple[Rule, ...]] = (0, ())
        self._gated_rules: tuple[Rule, ...] = ()

    def add_volumes(self, state: ClusterState, rules: tuple[Rule, ...]) -> tuple[Rule, ...]:
        """Return the rules with the gated volumes of their stacks."""
        if (state.revision, rules) == self._inputs:
            return self._gated_rules
        volumes_by_stack = {}
        for stack, refs in (map_gated_volumes(state) if rules else {}).items():
            volumes_by_stack[str(stack)] = tuple(GatedVolume(ref.name, ref.id, ref.epoch) for ref in refs)
        gated_rules = []
        for rule in rules:
            volumes = volumes_by_stack.get(rule.stack)
            gated_rules.append(rule._replace(gated_volumes=volumes) if volumes else rule)
        self._inputs = state.revision, rules
        self._gated_rules = tuple(gated_rules)
        return self._gated_rules
