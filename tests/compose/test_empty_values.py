"""An empty or lost value is never more open than the value that it replaces.

The first tests are generated from the table of keys, and know nothing of the rule that a key declares. A key passes by
refusing the value. A key that accepts it must be listed here, where the outcome is compared with a real value's.
"""

from collections.abc import Mapping
from typing import Any

import pytest

from swarmlet.compose import ComposeError, ParsedStack, check_stack
from swarmlet.compose.keys import KeySupport
from tests.compose.compose_builders import a_file, a_project_without_content, compose_inputs, merged, parse, parse_error
from tests.compose.compose_rows import ROWS, Row
from tests.compose.test_keys import a_consistent_file_with

SUPPORTED = [row for row in ROWS if row.support is KeySupport.SUPPORTED]
every_key = pytest.mark.parametrize("row", SUPPORTED, ids=lambda row: row.path)

HARMLESS_VALUES: Mapping[str, Any] = {
    "services.*.image": "nginx",
    "services.*.build.args": {"name": "x"},
    "services.*.build.labels": {"name": "x"},
    "services.*.pull_policy": "always",
    "services.*.pull_refresh_after": "1h",
    "services.*.command": ["x"],
    "services.*.entrypoint": ["x"],
    "services.*.environment": {"name": "x"},
    "services.*.labels": {"name": "x"},
    "services.*.annotations": {"name": "x"},
    "services.*.deploy.labels": {"name": "x"},
    "services.*.working_dir": "/x",
    "services.*.stop_signal": "SIGINT",
    "services.*.ports[].name": "http",
    "services.*.hostname": "x",
    "services.*.domainname": "x",
    "services.*.dns_search": "x",
    "services.*.container_name": "x",
    "services.*.volumes[].bind.propagation": "rprivate",
    "services.*.pid": "private",
    "services.*.ipc": "private",
    "services.*.uts": "private",
    "services.*.cgroup": "private",
    "services.*.logging.driver": "local",
    "services.*.logging.options": {"max-size": "1m"},
    "services.*.deploy.endpoint_mode": "vip",
    "services.*.platform": "linux/arm64",
    "services.*.healthcheck.test": "x",
    "services.*.x-swarmlet.ingress[].compress": True,
    "services.*.x-swarmlet.ingress[].sticky": True,
    "services.*.x-swarmlet.middlewares.*.compress": True,
    "services.*.x-swarmlet.balance.prefer": "node",
    "services.*.x-swarmlet.balance.sticky": True,
    "volumes.*.driver": "local",
    "configs.*.content": "x",
    "networks.*.ipam.config[].subnet": "10.0.0.0/24",
}
"""The most restrictive value of each key that accepts a lost variable."""
HARMLESS_FIELDS = frozenset({
    "image", "command", "entrypoint", "environment", "labels", "annotations", "working_dir",  # the program's own
    "pull_policy", "stop_signal", "health_check", "image_health_check", "logging", "platform", "propagation",
    "hostname", "domainname", "dns_search", "port_names", "compresses", "is_sticky", "balancing",
})  # fmt: skip
"""The fields of a spec that decide neither who reaches a service, nor what it reaches, nor where its data is."""
OPTIONAL_KEYS = frozenset({
    "name", "include[].project_directory",
    *(f"services.*.{key}" for key in (
        "build", "build.context", "build.dockerfile", "build.dockerfile_inline", "build.target",
        "build.secrets[].target", "env_file", "env_file[].format", "extends.file", "user", "restart", "network_mode",
        "ports[].published", "ports[].protocol", "ports[].mode", "networks.*.ipv4_address", "dns", "tmpfs",
        "configs[].target", "configs[].uid", "configs[].gid", "secrets[].target", "secrets[].uid", "secrets[].gid",
        "volumes[].source", "devices[].target", "userns_mode", "cpuset", "deploy.mode",
        "deploy.restart_policy.condition", "deploy.update_config.failure_action",
        "deploy.rollback_config.failure_action",
        "x-swarmlet.ingress[].headers.request", "x-swarmlet.ingress[].headers.response",
        "x-swarmlet.middlewares.*.headers.request", "x-swarmlet.middlewares.*.headers.response",
    )),
    "volumes.*.name", "volumes.*.external.name", "volumes.*.driver_opts", "networks.*.name", "networks.*.external.name",
    *(f"{kind}.*.{key}" for kind in ("configs", "secrets") for key in ("name", "file", "environment", "external.name")),
})  # fmt: skip
"""The keys that a file may declare optional with `${NAME:-}`. Docker Compose accepts that for its own keys, too."""
EMPTY_EXTENSION_KEYS = frozenset({
    *("rollout", "analysis", "rehearsal", "environment", "job", "placement", "affinity", "anti_affinity", "balance"),
    *("scale_to_zero", "scale_down", "labels", "proxy_protocol", "connections", "backup", "keep", "exclude"),
    *("headers", "request", "response", "backend_tls", "tolerations", "allow_to_nodes", "ingress", "x-swarmlet"),
})  # fmt: skip
"""Swarmlet's keys for which `[]` or `{}` selects the defaults of a feature, or grants nothing."""


def check(row: Row, value: Any, **variables: str) -> tuple[ParsedStack, str]:
    text, path = a_consistent_file_with(row, value)
    files = {"x": "services: {}" if row.path.startswith("include") else ""}
    inputs = compose_inputs(text, {"SET": "x", **variables}, files, **a_project_without_content())
    return check_stack("shop", inputs), path


def without_harmless_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: without_harmless_fields(part) for name, part in value.items() if name not in HARMLESS_FIELDS}
    return [without_harmless_fields(item) for item in value] if isinstance(value, list | tuple) else value


def exposure(parsed: ParsedStack) -> Any:
    """Return all that a stack's specs say, except their harmless fields and the aliases in their networks."""
    specs = {}
    for name, spec in parsed.services.items():
        networks = sorted(spec.networks) or ["shop_default"]
        specs[name] = without_harmless_fields(spec.model_dump() | {"networks": networks})
    return specs


def assert_opens_nothing(row: Row, parsed: ParsedStack) -> None:
    assert row.path in HARMLESS_VALUES, "a key that accepts this needs a value to compare it with"
    with_value, _ = check(row, HARMLESS_VALUES[row.path])
    assert with_value.errors == ()
    assert exposure(parsed) == exposure(with_value)


@every_key
def test_lost_variable_is_refused_or_opens_nothing(row: Row) -> None:
    for value in (
        "${LOST}",
        "x${LOST}",
        "/x${LOST}",
        "1${LOST}",
        "${OTHER:-${LOST}}",
        ["${LOST}"],
        {"name": "${LOST}"},
    ):
        for variables in ({}, {"LOST": ""}):
            parsed, _ = check(row, value, **variables)
            if not parsed.errors:
                assert_opens_nothing(row, parsed)


# `include` is resolved before the keys are parsed, and is refused unless it is a list.
REFUSING = [row for row in SUPPORTED if row.path not in (*HARMLESS_VALUES, "include")]


@pytest.mark.parametrize("row", REFUSING, ids=lambda row: row.path)
def test_lost_variable_is_one_error_that_names_the_key_and_the_variable(row: Row) -> None:
    parsed, path = check(row, "${LOST}", LOST="")

    (error,) = [error for error in parsed.errors if error.key_path == path]
    assert error.message.startswith("the variable LOST is empty or not set, set it")


@every_key
def test_empty_string_is_refused_or_opens_nothing_or_was_declared_optional(row: Row) -> None:
    for value in ("", "${LOST:-}", "${LOST:+x}", [""], ["${LOST:-}"]):
        parsed, _ = check(row, value)
        if not parsed.errors and row.path not in OPTIONAL_KEYS:
            assert_opens_nothing(row, parsed)


@pytest.mark.parametrize("row", [row for row in SUPPORTED if "x-swarmlet" in row.path], ids=lambda row: row.path)
def test_empty_collection_is_refused_or_opens_nothing(row: Row) -> None:
    values: tuple[Any, ...] = (None, [], {}, [{}], [None], {"name": {}})
    for value in values:
        parsed, _ = check(row, value)
        if parsed.errors:
            continue
        service = parsed.services["web"]
        if row.path == "services.*.x-swarmlet.allow_from":
            assert service.allow_from == ()  # nobody
        elif row.path == "services.*.x-swarmlet.middlewares":
            assert service.middlewares == {}  # routes that name one deny all requests
        elif row.key == "ingress":
            assert service.ingress == ()
        else:
            assert row.key in EMPTY_EXTENSION_KEYS


def test_tables_have_no_stale_keys() -> None:
    assert {*HARMLESS_VALUES, *OPTIONAL_KEYS} <= {row.path for row in SUPPORTED}


COPIED_FROM_AN_EXAMPLE = """\
services:
  admin:
    image: adminer:4
    x-swarmlet:
      ingress:
        host: admin.example.org
        forward_auth: ${AUTH_URL}
        allow_from: ${OFFICE}
        basic_auth: ${USERS}
        internal: ${PRIVATE}
  staging:
    image: nginx:1.27
    x-swarmlet:
      ingress:
        host: ${STAGING_HOST}
  worker:
    image: busybox:1.37
    read_only: ${READ_ONLY}
    networks: [back]
networks:
  back:
    internal: ${ISOLATED}
"""


def test_each_empty_variable_of_a_project_is_one_error() -> None:
    names = ("AUTH_URL", "OFFICE", "USERS", "PRIVATE", "STAGING_HOST", "READ_ONLY", "ISOLATED")

    errors = check_stack("shop", compose_inputs(COPIED_FROM_AN_EXAMPLE, dict.fromkeys(names, ""))).errors

    assert [error.message.split()[2] for error in errors] == list(names)
    assert str(errors[0]) == (
        "compose.yaml:7:23: services.admin.x-swarmlet.ingress.forward_auth: "
        "the variable AUTH_URL is empty or not set, set it, or remove this"
    )


@pytest.mark.parametrize(
    "keys",
    [
        "ports: ['${LOST}:5432:5432']",
        "ports: ['${LOST}5432:5432']",
        "user: '${LOST}:${LOST}'",
        "volumes: ['/srv:/data:${LOST}']",
        "volumes: ['/srv/${LOST}:/data']",
        "x-swarmlet: {ingress: {host: a.org, path: '/${LOST}'}}",
        "x-swarmlet: {ingress: {host: [a.org, '${LOST}']}}",
        "x-swarmlet: {ingress: {host: a.org, allow_from: ['${LOST:-}']}}",
        "x-swarmlet: {ingress: {host: a.org, headers: {response: {Content-Security-Policy: '${LOST}'}}}}",
        "x-swarmlet: {ingress: {host: a.org, headers: {request: ['X-Token=${LOST}']}}}",
        "x-swarmlet: {middlewares: {sso: {default: true, basic_auth: {ada: '${LOST}'}}}}",
    ],
)
def test_lost_part_of_a_value_is_refused(keys: str) -> None:
    error = parse_error(a_file(keys), {"LOST": ""})

    assert error.message.startswith("the variable LOST is empty or not set") and error.others == ()


def test_empty_value_in_a_later_file_does_not_remove_a_restriction() -> None:
    with pytest.raises(ComposeError, match="allow_from: is empty"):
        merged(
            "x-swarmlet: {ingress: {host: a.org, allow_from: [10.0.0.0/8]}}", "x-swarmlet: {ingress: {allow_from: []}}"
        )


@pytest.mark.parametrize(
    "keys",
    [
        "user: ${RUN_AS:-}",
        "ports: ['${BIND:-}:${PORT:-80}:80']",
        "ports: ['${BIND:+$BIND:}80:80']",
        "dns: ['${DNS:-}']",
        "environment: {OPTIONAL: '${EMPTY}'}\ncommand: serve ${EMPTY}\nlabels: ['note=${EMPTY}']",
        "ports: []\nvolumes: []\nnetworks: []\ncap_drop: []\ndeploy: {}\nhealthcheck: {}",
        "x-swarmlet: {ingress: {host: 'shop${SUFFIX:-}.org', headers: {response: {Server: ''}}}}",
    ],
)
def test_ordinary_empty_values_are_accepted(keys: str) -> None:
    assert parse(a_file(keys), {"EMPTY": ""}).warnings == ()


def test_service_that_is_left_out_needs_no_values() -> None:
    debug = "  debug: {image: x, profiles: [debug], ports: ['${EMPTY}:80'], read_only: '${EMPTY}'}\n"

    assert list(parse(a_file() + debug, {"EMPTY": ""}).services) == ["web"]


ROUTER = ["traefik.enable=true", "traefik.http.routers.a.rule=Host(`a.example.org`)"]


def with_labels(*labels: str, rest: str = "") -> str:
    return a_file(f"expose: [80]\nlabels: {[*ROUTER, *labels]}") + rest


@pytest.mark.parametrize(
    "label",
    [
        "routers.a.middlewares=${LOST}",
        "routers.a.middlewares=${LOST:-}",
        "routers.a.middlewares=gzip,${LOST:-}",
        "routers.a.entrypoints=${LOST}",
        "routers.a.priority=${LOST}",
        "routers.a.rule=Host(`a.example.org`) && PathPrefix(`/${LOST}`)",
        "middlewares.m.chain.middlewares=${LOST}",
        "middlewares.m.ratelimit.average=${LOST}",
        "middlewares.m.buffering.maxrequestbodybytes=${LOST}",
        "middlewares.m.forwardauth.authresponseheaders=${LOST}",
        "middlewares.m.headers.contentsecuritypolicy=${LOST}",
        "middlewares.m.headers.customrequestheaders.X-Token=${LOST}",
    ],
)
def test_empty_traefik_label_is_refused(label: str) -> None:
    error = parse_error(with_labels(f"traefik.http.{label}"), {"LOST": ""})

    assert f"traefik.http.{label.partition('=')[0]}" in error.key_path
    assert error.message.startswith("the variable LOST is empty or not set") and error.others == ()


@pytest.mark.parametrize("label", ["traefik.http.routers.a.middlewares=", "traefik.http.routers.a.middlewares"])
def test_traefik_label_without_a_value_is_refused(label: str) -> None:
    assert parse_error(with_labels(label)).message.startswith("is empty")


@pytest.mark.parametrize(
    "label",
    [
        "traefik.http.routers.a.tls.certresolver=${EMPTY}",
        "traefik.docker.network=${EMPTY}",
        "traefik.http.routers.a.entrypoints=web,",
        "traefik.http.middlewares.m.headers.customresponseheaders.Server=",
    ],
)
def test_empty_traefik_label_that_opens_nothing_is_accepted(label: str) -> None:
    ((_, policy),) = parse(with_labels(label), {"EMPTY": ""}).services["web"].served_routes

    assert policy.is_proxied


def test_own_proxy_gets_no_label_that_has_lost_its_variable() -> None:
    label = "traefik.http.routers.a.middlewares="

    assert "the variable LOST" in parse_error(with_labels(label + "${LOST}"), {"LOST": ""}, proxy="edge.proxy").message
    assert parse(with_labels(label + "${LOST:-}"), proxy="edge.proxy").errors == ()


@pytest.mark.parametrize(
    "proxy_keys",
    [
        "labels: ['traefik.http.middlewares.m.chain.middlewares=${LOST}']",
        "labels: ['traefik.http.middlewares.m.compress=true'], command: ['--entrypoints.web.http.middlewares=${LOST}']",
    ],
)
def test_empty_middleware_of_a_proxy_that_is_left_out_denies(proxy_keys: str) -> None:
    proxy = f"  proxy: {{image: traefik, profiles: [old], {proxy_keys}}}\n"

    parsed = parse(with_labels("traefik.http.routers.a.middlewares=m", rest=proxy), {"LOST": ""})

    assert [policy.is_denied for _, policy in parsed.services["web"].served_routes] == [True]
