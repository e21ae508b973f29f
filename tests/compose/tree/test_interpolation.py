"""Variable interpolation: operators, nesting, errors, and properties of the grammar."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.compose import CachingLookup
from swarmlet.compose.tree.interpolation import TemplateError, parse_template, render_template
from tests.compose.compose_builders import a_file, a_service, a_template, parse_error, parse_warnings

NAMES = st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,8}", fullmatch=True)
TEXTS = st.text(alphabet=st.characters(exclude_characters="${}"), max_size=20)


def filled(text: str, **variables: str) -> str:
    return render_template(parse_template(text), variables, lambda name: None)


@pytest.mark.parametrize(
    ("template", "when_set", "when_empty", "when_unset"),
    [
        ("$V", "v", "", ""),
        ("${V}", "v", "", ""),
        ("${V:-d}", "v", "d", "d"),
        ("${V-d}", "v", "", "d"),
        ("${V:+r}", "r", "", ""),
        ("${V+r}", "r", "r", ""),
        ("${V:?e}", "v", None, None),
        ("${V?e}", "v", "", None),
    ],
)
def test_operators_handle_set_empty_and_unset_variables(
    template: str, when_set: str, when_empty: str | None, when_unset: str | None
) -> None:
    for variables, expected in (({"V": "v"}, when_set), ({"V": ""}, when_empty), ({}, when_unset)):
        if expected is None:
            with pytest.raises(TemplateError, match=r"the variable V is (empty|not set): e, set V"):
                filled(template, **variables)
        else:
            assert filled(template, **variables) == expected


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("$$V", "$V"),
        ("$$$V", "$v"),
        ("$V.x", "v.x"),
        ("$Vx", ""),
        ("a${V}b$V", "avbv"),
        ("${A:-${B:-${V}}}", "v"),
        ("${A:-x$$y}", "x$y"),
        ('${A:-{"k": {}}}', '{"k": {}}'),
        ("${A:-}", ""),
        ("${A:-a:-b}", "a:-b"),
        ("${V:+is ${V}}", "is v"),
        ("${V-${A?never}}", "v"),
        ("${A:-b}}", "b}"),
        ("$1 $(date) $! ^.+$", "$1 $(date) $! ^.+$"),
    ],
)
def test_escapes_and_nested_templates_are_rendered(template: str, expected: str) -> None:
    assert filled(template, V="v") == expected


@pytest.mark.parametrize("template", ["${", "${}", "${1}", "${V!}", "${V", "${V:x}", "${-x}", "${ V}"])
def test_invalid_template_is_rejected_with_a_fix(template: str) -> None:
    with pytest.raises(TemplateError, match="write"):
        parse_template(template)


def test_a_variables_value_is_not_interpolated_again() -> None:
    assert filled("$V", V="$W ${X:?}", W="w") == "$W ${X:?}"


def test_unused_branch_is_not_evaluated() -> None:
    assert filled("${V:-${W:?needed}}", V="v") == "v"


def test_deep_nesting_and_great_length_are_refused() -> None:
    with pytest.raises(TemplateError, match="nested deeper"):
        parse_template("${A:-" * 20 + "}" * 20)
    with pytest.raises(TemplateError, match="longer than"):
        filled("$V" * 20, V="x" * 100_000)


def test_all_values_of_a_file_share_one_limit() -> None:
    text = "services:\n  web:\n    image: x\n    labels:\n" + "".join(f"      A{n}: $V\n" for n in range(20))

    assert "characters from variables, write" in parse_error(text, {"V": "x" * 900_000}).message


@given(TEXTS)
def test_text_without_dollars_is_left_alone(text: str) -> None:
    assert filled(text) == text


@given(st.text())
def test_doubled_dollars_protect_any_text(text: str) -> None:
    assert filled(text.replace("$", "$$")) == text


@given(NAMES, st.text())
def test_any_variable_value_is_substituted_verbatim(name: str, value: str) -> None:
    assert filled(f"<${{{name}}}>", **{name: value}) == f"<{value}>"


@given(NAMES, TEXTS, st.one_of(st.none(), st.text()))
def test_default_and_replacement_are_opposites(name: str, operand: str, value: str | None) -> None:
    variables = {} if value is None else {name: value}

    assert filled(f"${{{name}:-{operand}}}", **variables) == (value or operand)
    assert filled(f"${{{name}:+{operand}}}", **variables) == (operand if value else "")


@given(st.lists(st.tuples(NAMES, st.sampled_from(["", "-d", ":-d", "+r", ":+r"]), TEXTS), max_size=8))
def test_every_referenced_variable_is_looked_up(parts: list[tuple[str, str, str]]) -> None:
    template = parse_template("".join(f"{text}${{{name}{operator}}}" for name, operator, text in parts))
    requests: list[str] = []

    render_template(template, CachingLookup(requests.append), lambda name: None)

    assert set(requests) == {name for name, _, _ in parts}


@given(st.text(alphabet="$V{}:-+?x ", max_size=30))
def test_any_text_is_rendered_or_refused(text: str) -> None:
    try:
        filled(text, V="v")
    except TemplateError as error:
        assert "\n" not in str(error)


def test_numbers_and_booleans_are_read_from_variables() -> None:
    service = a_service(
        "read_only: ${RO:-true}\nports: ['${PORT}:80']\ndeploy:\n  replicas: ${N:-3}\n", {"PORT": "8080"}
    )

    assert (service.replicas, service.template.read_only) == (3, True)
    assert service.template.ports[0].published == 8080


def test_numeric_variable_is_accepted_as_a_string() -> None:
    assert a_template("user: ${UID}", {"UID": "1000"}).user == "1000"


def test_a_variables_content_cannot_add_keys() -> None:
    assert a_template("user: ${U}", {"U": "a\nprivileged: true"}).user == "a\nprivileged: true"


def test_keys_are_not_interpolated() -> None:
    assert a_template("labels: {$A: $A}", {"A": "x"}).labels == {"$A": "x"}


def test_unset_variable_is_empty_and_warns_with_its_location() -> None:
    assert parse_warnings(a_file("environment:\n  A: x$B")) == [
        "compose.yaml:5:10: services.web.environment.A: the variable 'B' is not set and treated as empty, "
        "which a first deploy refuses: set it, or write ${B:-default}"
    ]


def test_a_template_used_twice_by_an_alias_warns_once() -> None:
    text = "x-e: &e {A: $B}\nservices:\n  a: {image: x, environment: *e}\n  b: {image: x, environment: *e}\n"

    assert len(parse_warnings(text)) == 1


def test_the_stacks_name_is_a_variable() -> None:
    assert a_template("labels: {a: $COMPOSE_PROJECT_NAME}").labels == {"a": "shop"}
    assert a_template("labels: {a: $COMPOSE_PROJECT_NAME}", {"COMPOSE_PROJECT_NAME": "x"}).labels == {"a": "shop"}


def test_unset_variables_are_reported_in_one_warning() -> None:
    (warning,) = parse_warnings(a_file("domainname: $A\nhostname: $B$A\n"))

    assert "2 variables are not set (A, B) and treated as empty" in warning
