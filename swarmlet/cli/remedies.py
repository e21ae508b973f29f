"""Repeat a refused change after a feature has removed the cause, such as by scanning an image."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from swarmlet.cli.options import DRY_RUN

if TYPE_CHECKING:  # every command imports this module
    from swarmlet.client import ApiClient

Remedy = Callable[["ApiClient", str, Sequence[str]], None]
"""A function that removes the cause of a refusal, given the client, the stack and the refused objects' keys."""
REMEDIES: dict[str, Remedy] = {}
"""The features' remedies, by the rule of the refusal."""
ROUNDS_MAX = 3
"""How often a remedy is applied. A scan may need repeating after a vulnerability database update or a moved tag."""
T = TypeVar("T")


def retry_after_remedies(client: "ApiClient", stack: str, change: Callable[[], T]) -> T:
    """Call `change`. If the cluster refuses it for a single rule that has a remedy, apply the remedy and try again."""
    from swarmlet.client import ApiError

    for _ in range(ROUNDS_MAX):
        try:
            return change()
        except ApiError as error:
            refusals = error.problem.refusals or []
            rules = {refusal.rule for refusal in refusals}
            has_single_remedy = len(rules) == 1 and rules.issubset(REMEDIES)
            if not has_single_remedy or DRY_RUN.get():
                raise
            remedy = REMEDIES[rules.pop()]
            remedy(client, stack, [refusal.object for refusal in refusals])
    return change()
