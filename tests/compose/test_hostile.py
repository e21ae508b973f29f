"""Malicious files: any input quickly yields either a stack or a single `ComposeError`."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.compose import ComposeError, ComposeSource, check_stack, parse_stack
from tests.compose.compose_builders import a_file, compose_inputs, parse, parse_error, required_inputs
from tests.compose.compose_rows import ROWS

WORDS = st.sampled_from(
    [row.key for row in ROWS]
    + [
        "web",
        "db",
        "<<",
        "x-swarmlet",
        "80:80",
        "1-3:1-3",
        "10s",
        "5m",
        "yes",
        "~",
        "-1",
        "1.5",
        "/a:/b",
        "data:/d",
        "CMD",
    ]
    + ["$A", "${A:-b}", "${", "a.env", "0x1f", "", "service_healthy", "on-failure:2", "tcp", "bind", "\0", "é\n"]
)
TREES = st.recursive(
    WORDS | st.integers() | st.booleans() | st.none() | st.floats(),
    lambda below: st.lists(below, max_size=4) | st.dictionaries(WORDS, below, max_size=5),
    max_leaves=12,
)


def as_flow(node: object) -> str:
    """Render flow YAML, leaving safe scalars unquoted so that some parse as numbers, booleans and nulls."""
    if isinstance(node, dict):
        return "{" + ", ".join(f"{as_flow(key)}: {as_flow(value)}" for key, value in node.items()) + "}"
    if isinstance(node, list):
        return "[" + ", ".join(map(as_flow, node)) + "]"
    text = str(node)
    return text if text.isalnum() else '"' + "".join(f"\\u{ord(mark):04x}" for mark in text) + '"'


@given(st.dictionaries(WORDS, TREES, max_size=4))
def test_any_service_is_parsed_or_rejected_with_a_location(service: dict[str, object]) -> None:
    text = f"services:\n  db: {{image: x}}\n  web: {as_flow({'image': 'x'} | service)}\nvolumes: {{data: }}\n"

    required_inputs(text)
    try:
        parse(text, {"A": "a"}, {"a.env": "A=1"})
    except ComposeError as error:
        assert error.place.filename == "compose.yaml"
        assert error.place.line >= 1
        assert error.place.column >= 1
        assert "\n" not in str(error)


@given(st.dictionaries(WORDS, TREES, max_size=4), st.dictionaries(WORDS, TREES, max_size=4))
def test_any_two_services_are_merged_or_rejected_with_a_location(
    one: dict[str, object], two: dict[str, object]
) -> None:
    first = f"services:\n  db: {{image: x}}\n  web: {as_flow({'image': 'x'} | one)}\n"
    second = f"services:\n  web: {as_flow(two)}\n  db: {{extends: web}}\n"
    files = compose_inputs(
        first, {"A": "a"}, {"a.env": "A=1"}, overrides=(ComposeSource("b.yaml", second),), folder="/srv"
    )

    check_stack("shop", files)
    try:
        parse_stack("shop", files)
    except ComposeError as error:
        assert error.place.filename in ("compose.yaml", "b.yaml")
        assert error.place.line >= 1
        assert "\n" not in str(error)


@given(st.text(max_size=60))
def test_any_text_is_read_or_refused(text: str) -> None:
    required_inputs(text)
    with pytest.raises(ComposeError):
        parse(text)


def test_thousands_of_errors_are_truncated() -> None:
    keys = "\n".join(f"servicekey{n}: x" for n in range(20_000))

    assert parse_error(a_file(keys)).key_path == "services.web.servicekey0"


def test_input_discovery_works_despite_thousands_of_errors() -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: '$1', env_file: a.env, user: $B}}\n" for n in range(1000))

    assert required_inputs(text).variables == {"B"}


def test_ports_of_many_services_share_one_limit() -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: x, ports: ['127.0.0.{n}:1-500:1-500']}}\n" for n in range(1, 4))

    error = parse_error(text)

    assert (error.place.line, error.message) == (
        4,
        "more than 1,000 published ports in one stack, write smaller ranges",
    )


def test_env_files_of_many_services_share_one_limit() -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: x, env_file: a.env}}\n" for n in range(10))

    file = "".join(f"A{n}={'x' * 100_000}\n" for n in range(10))

    assert "env files add more than" in parse_error(text, files={"a.env": file}).message


def test_long_dependency_cycle_is_abbreviated() -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: x, depends_on: [s{(n + 1) % 1000}]}}\n" for n in range(1000))

    error = parse_error(text)

    assert error.place.line == 2
    assert "(s0 → s1 → s2 → s3 → s4 → s5 → s6 → … → s0)" in error.message


def test_huge_port_ranges_are_rejected_before_expansion() -> None:
    items = ", ".join("'1-65535:1-65535'" for _ in range(5_000))

    assert "more than 1,000 published ports" in parse_error(a_file(f"ports: [{items}]")).message


def test_a_host_of_slashes_and_a_newline_takes_linear_time() -> None:
    """With quadratic time this would exceed the test's timeout."""
    host = "/" * 900_000 + "\\nx"

    with pytest.raises(ComposeError, match="not a valid host name"):
        parse(f'services: {{a: {{image: a, x-swarmlet: {{ingress: "{host}"}}}}}}')


def test_a_long_key_is_not_copied_into_every_value_below_it() -> None:
    text = "services: {a: {image: a}}\n? x-" + "k" * 50_000 + "\n: [" + "1," * 2_000 + "]\n"
    tracemalloc.start()
    try:
        parse(text)
        assert tracemalloc.get_traced_memory()[1] < 30 << 20
    finally:
        tracemalloc.stop()
