"""Reports that the optional CEL library, the extra `swarmlet[cel]`, is missing on this node.

A node without it never skips a custom rule: it refuses every change that the rule covers.
"""

from functools import cache
from importlib.util import find_spec

from swarmlet.model.policy import POLICIES
from swarmlet.model.state import ClusterState

NEEDS_CEL = "needs-cel"
"""The `rule` of a refusal caused by the missing library."""


def missing_cel_message(state: ClusterState) -> str:
    """Describe the missing library and how to install it."""
    return (
        f"node {state.local_node_name} cannot evaluate custom rules: "
        "run \"pip install 'swarmlet[cel]'\" there and restart its agent"
    )


def cel_problems(state: ClusterState) -> list[str]:
    """Return a problem for `status` if custom rules exist that this node cannot evaluate."""
    has_rules = any(policy.value.rules for policy in state.tables[POLICIES].objects.values())
    if has_rules and not _is_installed():
        return [f"{missing_cel_message(state)}. Until then it refuses the changes that those rules cover"]
    return []


@cache
def _is_installed() -> bool:
    """Look for the library without loading its 15 MB."""
    return find_spec("cel_expr_python") is not None
