"""The table of Compose keys matches the specification's schema, the parser and the reference page."""

import json
from collections.abc import Iterator, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from docsite.compose import with_current_tables
from swarmlet.compose import CONTENT_BYTES_MAX
from swarmlet.compose.files.assembly import DEPTH_MAX as INCLUDE_DEPTH_MAX
from swarmlet.compose.files.assembly import FILES_MAX
from swarmlet.compose.files.extends import CHAIN_MAX
from swarmlet.compose.keys import KeySupport
from swarmlet.compose.parse_context import PORTS_MAX
from swarmlet.compose.service.ingress import ROUTES_MAX
from swarmlet.compose.service.mounts import SERVICE_FILES_BYTES_MAX
from swarmlet.compose.service.relative_paths import RELATIVE_PATHS_MAX
from swarmlet.compose.service.resources import MEMORY_LIMIT_BYTES_MIN
from swarmlet.compose.top_level import KEYS
from swarmlet.compose.tree.yaml_parser import DEPTH_MAX, FILE_BYTES_MAX, NODES_MAX
from swarmlet.model.bundles import BUNDLE_BYTES_MAX, BUNDLE_DEPTH_MAX, STACK_BUNDLES_BYTES_MAX
from swarmlet.model.spec import REPLICAS_MAX
from swarmlet.model.spec_size import SERVICE_BYTES_MAX, STACK_BYTES_MAX
from tests.compose.compose_builders import parse, parse_error
from tests.compose.compose_rows import ROWS, Row

SCHEMA: Mapping[str, Any] = json.loads((Path(__file__).parent / "data" / "compose-spec.json").read_text())
PAGE = Path(__file__).parents[2] / "docs/reference/compose.md"
EXTENSION_KEYS = Path(__file__).parent / "data" / "x-swarmlet-keys.txt"
BY_PATH = {row.path: row for row in ROWS}
NAMES = {
    "services": "web",
    "volumes": "data",
    "depends_on": "db",
    "networks": "net",
    "ulimits": "nofile",
    "configs": "conf",
    "secrets": "key",
    "middlewares": "sso",
}
BESIDE: Mapping[str, Mapping[str, Any]] = {
    "services.*.x-swarmlet.ingress[].certificate": {"cert": "key", "key": "key"},
    "include[]": {"path": "x"},
    "services.*.extends": {"service": "db"},
    "services.*.env_file[]": {"path": "x"},
    "services.*.ports[]": {"target": 1, "published": 1},
    "services.*.volumes[]": {"type": "tmpfs", "target": "/x"},
    "services.*.volumes[].bind": {},
    "services.*.depends_on.*": {"condition": "service_started"},
    "configs.*": {"environment": "SET"},
    "secrets.*": {"environment": "SET"},
    "services.*.configs[]": {"source": "conf"},
    "services.*.secrets[]": {"source": "key"},
    "services.*.build.secrets[]": {"source": "key"},
    "services.*.devices[]": {"source": "/dev/null"},
    "services.*.ulimits.*": {"soft": 1, "hard": 1},
    "services.*.healthcheck": {"test": "x"},
    "services.*.x-swarmlet.health.http": {"port": 1},
    "services.*.x-swarmlet.health.tcp": {"port": 1},
    **{
        f"services.*.x-swarmlet.{holder}.{key}": siblings
        for holder in ("ingress[]", "middlewares.*")
        for key, siblings in {
            "rate_limit": {"requests": 1},
            "forward_auth[]": {"url": "http://db"},
        }.items()
    },
    "services.*.x-swarmlet.ingress[].redirect_regex[]": {"pattern": "a", "replacement": "b"},
    "services.*.x-swarmlet.ingress[].rewrite[]": {"pattern": "a", "replacement": "b"},
    "services.*.x-swarmlet.placement.affinity[]": {"service": "db"},
    "services.*.x-swarmlet.placement.anti_affinity[]": {"service": "db"},
    "services.*.deploy.resources.reservations.devices[]": {"capabilities": ["gpu"]},
    "services.*.deploy.resources.reservations.generic_resources[].discrete_resource_spec": {"kind": "x", "value": 1},
    "services.*.x-swarmlet.readiness": {"tcp": {"port": 1}},
    "services.*.x-swarmlet.readiness.http": {"port": 1},
    "services.*.x-swarmlet.readiness.tcp": {"port": 1},
    "services.*.x-swarmlet.allow_from[]": {"network": "net"},
    "services.*.x-swarmlet.rollout.canary": {"steps": ["10%"]},
    "services.*.x-swarmlet.autoscale": {
        "max": 2,
        "metrics": {"0": {"prometheus": {"port": 1, "name": "x", "target_average": 1}}},
    },
}
"""Sibling keys that make a mapping valid, by the mapping's path pattern."""
DECLARED: Mapping[str, Any] = {
    "configs": {"conf": {"content": "x"}},
    "secrets": {"key": {"environment": "SET"}},
    "networks": {"net": None},
}
RIGHT: Mapping[str, Any] = {
    **dict.fromkeys(
        ("enable_ipv4", "enable_ipv6", "attachable", "external", "nocopy", "create_host_path", "attach"), True
    ),
    "labels": ["a=b"],
    "networks": ["default"],
    "expose": [80],
    "links": ["db"],
    "preferences": [],
    "endpoint_mode": "vip",
    "delay": "1s",
    "window": "1s",
    "runtime": "runc",
    "network": "host",
    "driver": "bridge",
}
"""Valid values for ignored keys that are still validated. All other ignored keys accept any string."""


def schema_paths(node: Mapping[str, Any], path: str = "") -> Iterator[str]:
    """Yield every key of the schema in the table's notation."""
    if "$ref" in node:
        yield from schema_paths(SCHEMA["definitions"][node["$ref"].rpartition("/")[2]], path)
    for choice in node.get("oneOf", ()):
        yield from schema_paths(choice, path)
    if "items" in node:
        yield from schema_paths(node["items"], f"{path}[]")
    for pattern, below in node.get("patternProperties", {}).items():
        if pattern != "^x-":
            yield from schema_paths(below, f"{path}.*")
    for key, below in node.get("properties", {}).items():
        yield f"{path}.{key}".lstrip(".")
        yield from schema_paths(below, f"{path}.{key}".lstrip("."))


def test_no_key_of_the_schema_is_missing() -> None:
    assert [path for path in schema_paths(SCHEMA) if path not in BY_PATH] == []


def test_the_schema_is_walked_to_its_leaves() -> None:
    paths = set(schema_paths(SCHEMA))

    assert {"services.*.develop.watch[].exec.user", "networks.*.ipam.config[].aux_addresses"} <= paths
    assert len(paths) > 300


AHEAD_OF_THE_SCHEMA = "services.*.pre_start"
"""Supported by Docker Compose but not yet in the schema."""


def test_every_table_key_exists_in_the_schema() -> None:
    known = set(schema_paths(SCHEMA))

    made_up = [row.path for row in ROWS if row.path not in known and "x-swarmlet" not in row.path]

    assert [path for path in made_up if not path.startswith(AHEAD_OF_THE_SCHEMA)] == []


def test_x_swarmlet_keys_are_the_listed_ones() -> None:
    """Users must learn every key, and a released key cannot be removed. So adding one is a visible decision."""
    declared_paths = sorted(path for path in KEYS if "x-swarmlet." in path)

    assert declared_paths == EXTENSION_KEYS.read_text().splitlines(), f"if this is intended, edit {EXTENSION_KEYS.name}"


def test_no_key_has_two_rows() -> None:
    assert len(BY_PATH) == len(ROWS)


def a_file_with(row: Row, value: Any) -> tuple[str, str]:
    """Return a file that is valid except possibly for this key, and the key's path. JSON is valid YAML."""
    root: dict[str, Any] = {"services": {"web": {"image": "x"}, "db": {"image": "x"}}}
    if row.path.startswith("services."):
        root |= DECLARED
    place, path = root, ""
    *parents, key = row.path.replace("[]", ".[]").split(".")
    for at, part in enumerate(parents):
        name = {"*": NAMES.get(parents[at - 1], ""), "[]": "0"}.get(part, part)
        path = f"{path}[0]" if part == "[]" else f"{path}.{name}".lstrip(".")
        pattern = ".".join(parents[: at + 1]).replace(".[]", "[]")
        place = place.setdefault(name, deepcopy(BESIDE.get(pattern, {})))
    if key in ("file", "content"):
        place.pop("environment", None)
    place[key] = value
    return json.dumps(lists(root)), f"{path}.{key}".lstrip(".")


def lists(node: Any) -> Any:
    """Convert mappings whose only key is "0" to single-item lists."""
    if not isinstance(node, dict):
        return node
    return [lists(node["0"])] if list(node) == ["0"] else {key: lists(value) for key, value in node.items()}


def a_consistent_file_with(row: Row, value: Any) -> tuple[str, str]:
    """Like `a_file_with`, but without the sibling keys that conflict with a supported key."""
    text, path = a_file_with(row, value)
    if ".backend_tls." in row.path:
        text = text.replace('"backend_tls"', '"protocol": "https", "backend_tls"')
    if ".bind." in row.path:
        text = text.replace('"tmpfs"', '"bind", "source": "/x"')
    if ".volume.nocopy" in row.path:
        text = text.replace('"tmpfs"', '"volume"')
    if ".canary.analysis" in row.path:
        text = text.replace('"rollout"', '"ingress": "a.org", "rollout"')
    if ".external." in row.path:
        text = text.replace('"environment": "SET", ', "")
    if ".readiness.http" in row.path:
        text = text.replace('"tcp": {"port": 1}, ', "")
    if row.path.endswith(("allow_from[].service", "allow_from[].addresses")):
        text = text.replace('"network": "net", ', "")
    return text, path


@pytest.mark.parametrize("row", [row for row in ROWS if row.support is KeySupport.SUPPORTED], ids=lambda row: row.path)
def test_every_supported_key_is_read(row: Row) -> None:
    # A triply nested list is valid nowhere, so the parser rejects it if it reads the key at all.
    text, path = a_consistent_file_with(row, [[[]]])

    assert parse_error(text, {"SET": "x"}, files={"x": "services: {}"}).key_path.startswith(path)


REFUSED = [row for row in ROWS if row.support is KeySupport.REFUSED and not row.is_part]
WARNED = [row for row in ROWS if row.support is KeySupport.WARNED and not row.is_part]


@pytest.mark.parametrize("row", REFUSED, ids=lambda row: row.path)
def test_every_unsupported_key_has_an_error_with_a_fix(row: Row) -> None:
    text, path = a_file_with(row, "x")
    if ".volume." in row.path:
        text = text.replace('"tmpfs"', '"volume"')

    error = parse_error(text, {"SET": "x"}, files={"x": "services: {}"})

    assert error.key_path == path
    assert error.message == f"not supported by swarmlet (yet), {row.why}"
    assert row.why.split()[0] in ("write", "remove", "mount", "build", "run")


@pytest.mark.parametrize("row", WARNED, ids=lambda row: row.path)
def test_every_ignored_key_is_accepted_with_a_warning(row: Row) -> None:
    text, path = a_file_with(row, RIGHT.get(row.key, "x"))
    for kind in ("bind", "volume"):
        if f".{kind}." in row.path:
            text = text.replace('"tmpfs"', f'"{kind}", "source": "/x"' if kind == "bind" else '"volume"')

    warnings = parse(text, {"SET": "x"}, {"x": ""}).warnings

    assert (path, row.why) in [(warning.key_path, warning.message) for warning in warnings]


PARTS = sorted({(row.parent, row.support) for row in ROWS if row.is_part and row.support is KeySupport.WARNED})


@pytest.mark.parametrize("parent", [parent for parent, _ in PARTS])
def test_misspelled_key_under_an_ignored_key_is_rejected(parent: str) -> None:
    text, path = a_file_with(Row(f"{parent}.no-such-key", KeySupport.WARNED), "x")

    error = parse_error(text, {"SET": "x"})

    assert error.key_path == path
    assert error.message.startswith("unknown key, ")


def test_reference_page_has_the_current_key_tables() -> None:
    page = PAGE.read_text()

    assert page == with_current_tables(page), "run scripts/docs to regenerate the tables"
    assert [path for path in KEYS if f"`{path}`" not in page] == []


@pytest.mark.parametrize(
    "limit",
    [
        f"or another [text file](compose.md#encodings) | at most {FILE_BYTES_MAX // 1024**2} MiB |",
        f"| values of a stack, once aliases are expanded and services extended | at most {NODES_MAX:,} |",
        f"| files of a stack, each inclusion counted | at most {FILES_MAX:,} |",
        f"| files that include one another | at most {INCLUDE_DEPTH_MAX} deep |",
        f"| services that extend one another | at most {CHAIN_MAX} in a row |",
        f"| a config or secret | at most {CONTENT_BYTES_MAX // 1024} KiB |",
        f"| configs and secrets of a service | at most {SERVICE_FILES_BYTES_MAX // 1024} KiB |",
        f"| a relative path | at most {BUNDLE_BYTES_MAX >> 20} MiB, counting at least 4 KiB per file, and "
        f"{BUNDLE_DEPTH_MAX} directories deep |",
        f"| relative paths of a stack | at most {RELATIVE_PATHS_MAX}, "
        f"and {STACK_BUNDLES_BYTES_MAX >> 20} MiB together |",
        f"| settings of a service | at most {SERVICE_BYTES_MAX >> 10} KiB,",
        f"| settings of a stack | at most {STACK_BYTES_MAX >> 20} MiB,",
        f"| nesting | at most {DEPTH_MAX} levels |",
        f"| replicas of a service | at most {REPLICAS_MAX:,} |",
        f"| hosts and paths of a service's ingress | at most {ROUTES_MAX} |",
        f"| published ports of a stack | at most {PORTS_MAX:,} |",
        f"| a memory limit | at least {MEMORY_LIMIT_BYTES_MIN // 1024**2} MiB |",
    ],
)
def test_reference_page_documents_the_limits(limit: str) -> None:
    assert limit in PAGE.with_name("limits.md").read_text()


def test_repeated_warning_is_reported_once_with_a_count() -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: x, isolation: r{n}}}\n" for n in range(5))

    (warning,) = parse(text).warnings

    assert (warning.place.line, warning.key_path) == (2, "services.s0.isolation")
    assert warning.message.endswith("(and 4 more places like this)")


@pytest.mark.parametrize("name", ["x-swarmelt", "x-swarmet", "x-swarmlets", "x-Swarmlet"])
@pytest.mark.parametrize(
    "text", ["services: {web: {image: x, KEY: {}}}", "services: {web: {image: x}}\nvolumes: {data: {KEY: {}}}"]
)
def test_misspelt_extension_is_refused(name: str, text: str) -> None:
    assert "write 'x-swarmlet' instead" in parse_error(text.replace("KEY", name)).message


@pytest.mark.parametrize("name", ["x-swarm", "x-swarmlet-off", "x-podman"])
def test_other_extension_is_ignored(name: str) -> None:
    assert not parse(f"services: {{web: {{image: x, {name}: {{}}}}}}").warnings
