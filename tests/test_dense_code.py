"""The product does one step per line."""

import pytest

from dense_code import Rule, Violation, describe_violations, find_violations
from lab.cluster import ROOT


def test_the_product_has_no_dense_code() -> None:
    assert describe_violations(ROOT / "swarmlet") == []


@pytest.mark.parametrize(
    ("source", "rule"),
    [
        ("size, name = len(data), node.name", Rule.UNRELATED_VALUES),
        ("taken, self.queue, count = self.queue, [], 0", Rule.UNRELATED_VALUES),
        ("[[task.id for task in tasks] for tasks in groups]", Rule.NESTED_COMPREHENSION),
        ("[task for tasks in groups for task in tasks]", Rule.NESTED_COMPREHENSION),
        ("{name for name in names if any(c.isupper() for c in name)}", Rule.NESTED_COMPREHENSION),
        ("a if first else b if second else c", Rule.NESTED_CONDITIONAL),
        ("[node for name in names if (node := find(name))]", Rule.HIDDEN_ASSIGNMENT),
        ("remove(unused := list_unused())", Rule.HIDDEN_ASSIGNMENT),
    ],
)
def test_dense_code_is_found(source: str, rule: Rule) -> None:
    assert find_violations(source) == [Violation(1, rule)]


@pytest.mark.parametrize(
    "source",
    [
        "host, port = address",
        "left, right = right, left",
        "taken, self.queue = self.queue, []",
        "[task.id for task in tasks if task.is_ready]",
        "a if first else b",
        "while chunk := read(): send(chunk)",
    ],
)
def test_one_step_is_allowed(source: str) -> None:
    assert find_violations(source) == []
