"""The restrictions that a copy of a stack inherits from the admission policy of the original stack.

A copy has the policy of its own name, plus the original's restrictions. It gets none of the original's grants, because
the copy's deployers need not be trusted with the original's host paths or privileges. A clone inherits its parent's
current policy for as long as the parent exists. Afterwards it uses the policy saved in its `Clone` record.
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
    """Return the restrictions that a copy of `stack` would inherit, or None if there are none.

    These are the restrictions of the stack's own policy and, if it is a clone itself, those that it has inherited.
    """
    stored = state.tables[POLICIES].objects.get(stack)
    clone = state.clones.get(stack)
    inherited = clone.value.policy if clone else None
    if stored is None:
        return inherited
    own_restrictions = _drop_grants(stored.value)
    if inherited is None:
        return own_restrictions
    # `policy` is normally `own` merged with the cluster's defaults. Those are left out here, so both are the same.
    return add_inherited_restrictions(policy=own_restrictions, own=own_restrictions, inherited=inherited)


def find_inherited_restrictions(state: ClusterState, stack: str) -> SecurityPolicy | None:
    """Return the restrictions that a clone inherits from its parent, or None if there are none or it is no clone."""
    stored = state.clones.get(stack)
    if stored is None:
        return None
    parent = state.find_parent(stored.value)
    # Once the parent has been removed, the restrictions that were saved in the clone's record apply.
    return stored.value.policy if parent is None else find_restrictions_to_inherit(state, parent)


def build_policy_copy(state: ClusterState, inherited: SecurityPolicy | None, stack: str) -> Transaction:
    """Return the transaction that writes inherited restrictions into the stored policy of `stack`.

    This is for a copy that is not a clone, and so has no `Clone` record through which to inherit them.
    """
    if inherited is None:
        return Transaction((), ())
    stored = state.tables[POLICIES].objects.get(stack)
    own = stored.value if stored else SecurityPolicy(scope=stack)
    return build_write(add_inherited_restrictions(policy=own, own=own, inherited=inherited), stored)


def add_inherited_restrictions(
    policy: SecurityPolicy, own: SecurityPolicy, inherited: SecurityPolicy
) -> SecurityPolicy:
    """Return the policy of a stack's copy, made stricter by the restrictions that it inherits from the original.

    Args:
        policy: The policy that the stack would have if it were not a copy.
        own: The policy stored under the copy's name. Its limits override inherited ones, so an admin can raise them.
        inherited: The original's restrictions.
    """
    # The stricter level wins. `restricted` is the strictest, and the weakest, `privileged`, is never inherited.
    keeps_own_level = policy.level is SecurityLevel.RESTRICTED or inherited.level is None
    level = policy.level if keeps_own_level else inherited.level
    return SecurityPolicy(
        scope=policy.scope,
        level=level,
        registries=inherited.registries or policy.registries,
        # Without any requirement, the policy's own value is kept: None (the cluster's default) differs from ().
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
    """Return a stack's policy without what it allows beyond the default: privileges, host paths and exceptions.

    Exceptions from rules that the policy itself adds are kept. Otherwise a copy would inherit such a rule without its
    exceptions, and refuse the very Compose files that the original runs.
    """
    added_rules = set(_list_added_rules(policy))
    exceptions = [exception for exception in policy.exceptions if exception.rule in added_rules]
    level = None if policy.level is SecurityLevel.PRIVILEGED else policy.level
    return policy.model_copy(update={"level": level, "exceptions": tuple(exceptions), "host_paths": ()})


def _list_added_rules(policy: SecurityPolicy) -> Iterator[str]:
    """Yield the names of the rules that a policy adds to the `baseline` level."""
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
    """Return the vulnerability policy with the stricter action. On a tie, the inherited policy wins."""
    if inherited is None:
        return own
    actions = list(VulnerabilityAction)  # from the most lenient to the strictest
    own_action = (own or VulnerabilityPolicy()).action
    return inherited if actions.index(inherited.action) >= actions.index(own_action) else own


def _unite(first: tuple[T, ...], second: tuple[T, ...]) -> tuple[T, ...]:
    """Concatenate two tuples, without duplicates."""
    return tuple(dict.fromkeys((*first, *second)))
