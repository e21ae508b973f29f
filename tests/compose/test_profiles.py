"""Services excluded by profiles, and mount paths relative to the deploying machine."""

import pytest

from tests.compose.compose_builders import (
    a_file,
    a_project_without_content,
    parse,
    parse_error,
    parse_warnings,
)

STACK = """\
services:
  web: {image: x}
  shell: {image: x, profiles: [debug]}
  probe: {image: x, profiles: [debug, test]}
"""


@pytest.mark.parametrize(
    ("profiles", "services"),
    [
        ((), ["web"]),
        (("debug",), ["web", "shell", "probe"]),
        (("test",), ["web", "probe"]),
        (("*",), ["web", "shell", "probe"]),
        (("other",), ["web"]),
    ],
)
def test_service_with_profiles_requires_an_active_profile(profiles: tuple[str, ...], services: list[str]) -> None:
    assert list(parse(STACK, profiles=frozenset(profiles)).spec.services) == services


def test_file_with_all_services_excluded_is_rejected() -> None:
    optional = STACK.replace("  web: {image: x}\n", "")

    assert "deploy with '--profile debug' (debug, test or '*' for all)" in parse_error(optional).message
    assert parse(optional, profiles=frozenset({"test"})).spec.services.keys() == {"probe"}


def test_excluded_service_is_still_validated() -> None:
    assert parse_error(STACK.replace("[debug]", "[debug], user: 7")).key_path == "services.shell.user"


def test_excluded_service_reserves_no_port() -> None:
    text = "services:\n  a: {image: x, ports: ['80:80']}\n  b: {image: x, ports: ['80:80'], profiles: [b]}\n"

    assert list(parse(text).spec.services) == ["a"]
    assert "port 80 is already published by services.a" in parse_error(text, profiles=frozenset("b")).message


def test_dependency_on_an_excluded_service_must_be_optional() -> None:
    text = STACK.replace("web: {image: x}", "web: {image: x, depends_on: [shell]}")
    without = text.replace("[shell]", "{shell: {condition: service_started, required: false}}")

    error = parse_error(text)

    assert (error.place.line, error.key_path) == (2, "services.web.depends_on[0]")
    assert "shell is skipped, since none of its profiles is active: deploy with '--profile debug'" in error.message
    assert parse(without).spec.services["web"].depends_on == {}
    assert "shell" in parse(text, profiles=frozenset({"debug"})).spec.services["web"].depends_on


@pytest.mark.parametrize(
    ("source", "path"),
    [("./app", "./app"), ("../app/", "../app"), ("../shop/app", "./app"), (".", "."), ("a/b", "./a/b")],
)
def test_relative_mounts_are_resolved_against_the_deploy_directory(source: str, path: str) -> None:
    parsed = parse(a_file(f"volumes: ['{source}:/data']"), folder="/srv/shop", **a_project_without_content())

    assert [mount.path for mount in parsed.relative_mounts] == [path]
    assert parsed.warnings == ()


def test_path_in_the_home_directory_is_a_host_path() -> None:
    parsed = parse(a_file("volumes: ['~/data:/data']"), {"HOME": "/home/me"}, folder="/srv/shop")

    assert [mount.source for mount in parsed.spec.services["web"].template.mounts] == ["/home/me/data"]
    assert "is relative and resolved against /home/me on the node that runs the task" in str(parsed.warnings[0])


def test_mount_with_an_unset_source_variable_is_rejected() -> None:
    error = parse_error(a_file("volumes: ['${MEDIA}:/media']"))

    assert "the variable MEDIA is empty or not set" in error.message


def test_a_networks_driver_has_no_effect() -> None:
    text = "services: {web: {image: x, networks: [front, default]}}\nnetworks:\n  front: {driver: overlay}\n"

    (warning,) = parse_warnings(text)

    assert "networks.front.driver: has no effect" in warning
