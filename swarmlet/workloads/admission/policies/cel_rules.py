"""Custom admission rules in the Common Expression Language (CEL), each of which must hold for every service.

- A rule is type-checked when it is added. An evaluation error, such as a missing key, rejects the service.
- So does reading a field that is still encrypted, because its placeholder must not pass for the value.
- All rules share one cost budget per service and run cheapest first. A rule that exceeds it is not run and rejects the
  service. The budget counts steps, not time, so all nodes agree.

Import this module only if rules exist: the library takes 15 MB and is optional (see `cel_extra`).
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from typing import NamedTuple

from cel_expr_python import cel

from swarmlet.errors import escape_unprintable
from swarmlet.model.encrypted_fields import SensitiveField, get_field_ciphertexts, list_encrypted_texts
from swarmlet.model.policy import CelRule
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission.policies.cel_cost import SizeBound, estimate_cel_cost, size_bound_of
from swarmlet.workloads.admission.policies.cel_fields import FIELDS
from swarmlet.workloads.admission.policies.cel_tree import CelKind, CelNode, InvalidExpression, decode_cel_tree
from swarmlet.workloads.admission.policies.standards import RuleViolation

STEPS_MAX = 100_000
"""Per service: at worst about 10 ms, which the leader's loop can afford for autoscaling or a rollback."""
PROGRAMS_KEPT_MAX = 2_048
ESTIMATES_KEPT_MAX = 8_192
ERROR_CHARS_MAX = 200
STACK = "stack"
_TYPES = {STACK: "string", **{name: field.type for name, field in FIELDS.items()}}


class _CompiledRule(NamedTuple):
    program: cel.Expression
    tree: CelNode
    variables: tuple[str, ...]


def validate_cel_rules(rules: Sequence[CelRule]) -> None:
    """Raise `InvalidExpression` unless all rules compile and together fit the budget for a small service."""
    small = {name: SizeBound((4,) * kind.count("<"), 32) for name, kind in _TYPES.items()}
    if sum(estimate_cel_cost(_compiled(rule.expression).tree, small)[0] for rule in rules) > STEPS_MAX:
        raise InvalidExpression(f"the rules would be over their budget of {STEPS_MAX:,} steps, write fewer loops")


def precompile_rules(expressions: Iterable[str]) -> None:
    """Compile expressions into the cache, ignoring invalid ones."""
    for expression in expressions:
        with suppress(InvalidExpression):  # `evaluate_cel_rules` reports it
            _compiled(expression)


def evaluate_cel_rules(rules: Sequence[CelRule], stack: str, spec: ServiceSpec) -> Iterator[tuple[str, RuleViolation]]:
    """Evaluate the rules for a service and yield (rule name, violation) pairs."""
    compiled: list[tuple[CelRule, _CompiledRule]] = []
    for rule in rules:
        try:
            compiled.append((rule, _compiled(rule.expression)))
        except InvalidExpression as error:
            yield rule.name, RuleViolation("", f"this release can't run the rule ({error}); upgrade this node")
    names = {name for _, program in compiled for name in program.variables}
    values = {name: stack if name == STACK else FIELDS[name].read(spec) for name in names}
    extent = {name: size_bound_of(value) for name, value in values.items()}.__getitem__
    costs = [
        _steps(rule.expression, *map(extent, other_rule_program.variables)) for rule, other_rule_program in compiled
    ]
    activation, spent = _environment().Activation(values), 0
    encrypted = {
        f"service.{ciphertext}"
        for ciphertext in get_field_ciphertexts(spec.template)
        if ciphertext is not SensitiveField.ENVIRONMENT
    }
    if list_encrypted_texts(spec.template.options):
        encrypted |= {"service.annotations", "service.sysctls"}
    for place in sorted(range(len(costs)), key=costs.__getitem__):
        (rule, rule_program), spent = compiled[place], spent + costs[place]
        if spent > STEPS_MAX:
            problem = (
                f"evaluating it would exceed the rules' cost budget; write less in {', '.join(rule_program.variables)}"
            )
        elif unread := encrypted.intersection(rule_program.variables):
            problem = f"this node has no key to decrypt {min(unread)}; try another voter, or deploy the file again"
        else:
            problem = _problem(rule, rule_program.program, activation)
        if problem:
            key = next((FIELDS[name].key for name in rule_program.variables if name != STACK), "")
            yield rule.name, RuleViolation(key, problem)


def _problem(rule: CelRule, program: cel.Expression, activation: cel.Activation) -> str:
    """Evaluate one rule and return its failure message; empty if it holds."""
    try:
        result = program.eval(activation).value()
    except RuntimeError as error:
        result = error
    if result is True:
        return ""
    message = rule.message or f"write it so that this holds: {escape_unprintable(rule.expression)[:ERROR_CHARS_MAX]}"
    return (
        message
        if result is False
        else f"the rule fails ({escape_unprintable(str(result)[:ERROR_CHARS_MAX])}); {message}"
    )


@cache
def _environment() -> cel.Env:
    return cel.NewEnv(variables={name: cel.Type(kind) for name, kind in _TYPES.items()})


@lru_cache(PROGRAMS_KEPT_MAX)
def _compiled(expression: str) -> _CompiledRule:
    try:
        _check_syntax(expression)
        program = _environment().compile(expression)
    except RuntimeError as error:
        first = re.sub(r"^.*?<input>:", "at ", str(error).partition("\n")[0])
        raise InvalidExpression(first[:ERROR_CHARS_MAX]) from error
    if program.return_type() != cel.Type.BOOL:
        raise InvalidExpression("it is neither true nor false, write a comparison")
    tree = decode_cel_tree(program.serialize(), is_checked=True)
    estimate_cel_cost(tree, {})
    names = (node.text for node in tree.walk() if node.kind is CelKind.IDENTIFIER)
    return _CompiledRule(program, tree, tuple(dict.fromkeys(name for name in names if name in _TYPES)))


def _check_syntax(expression: str) -> None:
    """Reject constructs that could overload the type checker: each `.map(x, {x: x})` doubles a type's size."""
    nodes = [
        *decode_cel_tree(_environment().compile(expression, disable_check=True).serialize(), is_checked=False).walk()
    ]
    for node in nodes:
        if node.kind is CelKind.MAP and any(key.kind is not CelKind.CONSTANT for key in node.children[::2]):
            raise InvalidExpression("write the keys of a map as literals")
        if node.kind is CelKind.COMPREHENSION and node.text.lstrip(".") in (STACK, "service"):
            raise InvalidExpression(f"a loop's variable hides '{node.text}', write another name")
        if node.kind in (CelKind.IDENTIFIER, CelKind.COMPREHENSION) and node.text.startswith("."):
            raise InvalidExpression("write names without a leading dot")


@lru_cache(ESTIMATES_KEPT_MAX)
def _steps(expression: str, *extents: SizeBound) -> int:
    found = _compiled(expression)
    reading = sum(extent.steps for extent in extents)
    return reading + estimate_cel_cost(found.tree, dict(zip(found.variables, extents, strict=True)))[0]
