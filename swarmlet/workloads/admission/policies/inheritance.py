"""The restrictions that a copy of a stack gets from the original's own admission policy.

A copy has the policy of its own name, and those restrictions in addition. It gets none of the original's grants: the
copy's deployers need not be trusted with the original's host paths or privileges. A clone follows its parent's policy
for as long as the parent exists, and then has the one in its record.
"""

from collections.abc import Iterator
from typing import TypeVar

from swarmlet.model.policy import POLICIES, SecurityLevel, SecurityPolicy, VulnerabilityAction, VulnerabilityPolicy
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.admission.policies.requirements import REGISTRIES, SIGNATURE, VULNERABILITIES
from swarmlet.workloads.admission.policies.standards import BASELINE, RESTRICTED

T = TypeVar("T")


def find_restrictions_to_inherit(state: ClusterState, stack: str) -> SecurityPolicy | None:
    """Return the restrictions that a stack has beyond the cluster's policy, or None if it has no policy."""
    stored = state.tables[POLICIES].objects.get(stack)
    clone = state.clones.get(stack)
    ancestral = clone.value.policy if clone else None
    if stored is None:
        return ancestral
    own = _drop_grants(stored.value)
    return own if ancestral is None else add_inherited_restrictions(own, own, ancestral)


def find_inherited_restrictions(state: ClusterState, stack: str) -> SecurityPolicy | None:
    """Return the restrictions that a stack has from its parent, or None if it has none or is not a clone."""
    stored = state.clones.get(stack)
    if stored is None:
        return None
    parent = state.find_parent(stored.value)
    return stored.value.policy if parent is None else find_restrictions_to_inherit(state, parent)


def build_policy_copy(state: ClusterState, inherited: SecurityPolicy | None, stack: str) -> Transaction:
    """Return the transaction that adds restrictions to the stored policy of a copy that has no record as a clone."""
    if inherited is None:
        return Transaction((), ())
    stored = state.tables[POLICIES].objects.get(stack)
    own = stored.value if stored else SecurityPolicy(scope=stack)
    return build_write(add_inherited_restrictions(own, own, inherited), stored)


def add_inherited_restrictions(
    policy: SecurityPolicy, own: SecurityPolicy, inherited: SecurityPolicy
) -> SecurityPolicy:
    """Return a copy's policy with inherited restrictions.

    Args:
        policy: The policy that it would have if it were not a copy.
        own: The policy that is stored for its name, in which an admin can raise a limit.
    """
    return SecurityPolicy(
        scope=policy.scope,
        level=policy.level if policy.level is SecurityLevel.RESTRICTED else inherited.level or policy.level,
        registries=inherited.registries or policy.registries,
        required=_unite(policy.required or (), inherited.required or ()) or policy.required,
        vulnerabilities=_choose_stricter(policy.vulnerabilities, inherited.vulnerabilities),
        signers=_unite(policy.signers, inherited.signers),
        exceptions=_unite(policy.exceptions, inherited.exceptions),
        host_paths=policy.host_paths,
        tasks_max=own.tasks_max or inherited.tasks_max or policy.tasks_max,
        state_bytes_max=own.state_bytes_max or inherited.state_bytes_max or policy.state_bytes_max,
        image_bytes_max=own.image_bytes_max or inherited.image_bytes_max or policy.image_bytes_max,
    )


def _drop_grants(policy: SecurityPolicy) -> SecurityPolicy:
    """Return a stack's policy without what it allows beyond the default."""
    added_rules = set(_list_added_rules(policy))
    exceptions = [exception for exception in policy.exceptions if exception.rule in added_rules]
    level = None if policy.level is SecurityLevel.PRIVILEGED else policy.level
    return policy.model_copy(update={"level": level, "exceptions": tuple(exceptions), "host_paths": ()})


def _list_added_rules(policy: SecurityPolicy) -> Iterator[str]:
    """Yield the rules that a policy adds. Their exceptions go with them, or the original's files would be refused."""
    if policy.level is SecurityLevel.RESTRICTED:
        yield from RESTRICTED.keys() - BASELINE.keys()
    if policy.registries:
        yield REGISTRIES
    if policy.signers:
        yield SIGNATURE
    if policy.vulnerabilities:
        yield VULNERABILITIES
    yield from policy.required or ()


def _choose_stricter(
    own: VulnerabilityPolicy | None, inherited: VulnerabilityPolicy | None
) -> VulnerabilityPolicy | None:
    if inherited is None:
        return own
    actions = list(VulnerabilityAction)
    own_action = (own or VulnerabilityPolicy()).action
    return inherited if actions.index(inherited.action) >= actions.index(own_action) else own


def _unite(first: tuple[T, ...], second: tuple[T, ...]) -> tuple[T, ...]:
    return tuple(dict.fromkeys((*first, *second)))
