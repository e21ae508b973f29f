"""Finds statements that do several things at once. `tests/test_dense_code.py` forbids them.

    python tools/dense_code.py PATH...

ruff has no such rules. The remedy is always the same: name an intermediate value, or write a loop.
"""

import ast
import sys
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class Rule(StrEnum):
    """A kind of dense code, with its remedy."""

    UNRELATED_VALUES = "unrelated values in one assignment: assign each on its own line"
    NESTED_COMPREHENSION = "a nested comprehension: name the inner one, or write a loop"
    NESTED_CONDITIONAL = "a nested conditional expression: use if statements"
    HIDDEN_ASSIGNMENT = "an assignment expression in a comprehension or a call: assign in a statement before"


class Violation(NamedTuple):
    line: int
    rule: Rule


def find_violations(source: str) -> list[Violation]:
    """Return the dense places of a module, by line. Raises `SyntaxError`."""
    violations = set()
    for node in ast.walk(ast.parse(source)):
        for rule in _find_broken_rules(node):
            violations.add(Violation(node.lineno, rule))
    return sorted(violations)


def describe_violations(path: Path) -> list[str]:
    """Return one line for each dense place in a file, or in the Python files below a directory."""
    files = sorted(path.rglob("*.py")) if path.is_dir() else [path]
    lines = []
    for file in files:
        for violation in find_violations(file.read_text()):
            lines.append(f"{file}:{violation.line}: {violation.rule}")
    return lines


def _find_broken_rules(node: ast.AST) -> Iterator[Rule]:
    if isinstance(node, ast.Assign) and _assigns_unrelated_values(node):
        yield Rule.UNRELATED_VALUES
    # A second `for` is a nested loop too.
    if isinstance(node, COMPREHENSIONS) and (len(node.generators) > 1 or _contains(node, COMPREHENSIONS)):
        yield Rule.NESTED_COMPREHENSION
    if isinstance(node, ast.IfExp) and _contains(node, ast.IfExp):
        yield Rule.NESTED_CONDITIONAL
    if isinstance(node, (*COMPREHENSIONS, ast.Call)) and _contains(node, ast.NamedExpr):
        yield Rule.HIDDEN_ASSIGNMENT


def _assigns_unrelated_values(assignment: ast.Assign) -> bool:
    """Return True for `a, b = x, y`, unless it exchanges values, as `taken, self.queue = self.queue, []` does."""
    targets = assignment.targets[0]
    values = assignment.value
    if not isinstance(targets, ast.Tuple) or not isinstance(values, ast.Tuple):
        return False
    target_names = {ast.unparse(target) for target in targets.elts}
    is_exchange = any(ast.unparse(value) in target_names for value in values.elts)
    return not (is_exchange and len(values.elts) == 2)


def _contains(parent: ast.AST, kinds: type | tuple[type, ...]) -> bool:
    return any(isinstance(node, kinds) and node is not parent for node in ast.walk(parent))


if __name__ == "__main__":
    report = []
    for argument in sys.argv[1:]:
        report += describe_violations(Path(argument))
    sys.exit("\n".join(report) or 0)
