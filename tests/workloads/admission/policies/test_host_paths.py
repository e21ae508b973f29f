"""Host path prefixes that an administrator allows for a stack, and the ways in which they must not widen."""

import pytest

from swarmlet.model.policy import CLUSTER_SCOPE
from swarmlet.workloads.admission.policies import commands
from tests.workloads.controllers.controllers_builders import FakeCluster, assert_refused
from tests.workloads.controllers.policy_builders import a_cluster_with_policies, parse_app, refusals_of


def allowing(*paths: str) -> FakeCluster:
    cluster = a_cluster_with_policies()
    for path in paths:
        assert cluster.commit(commands.allow_host_path(cluster.state, "web", path))
    return cluster


@pytest.mark.parametrize("path", ["/srv/web", "/srv/web/db/", "//srv/./web/db"])
def test_prefix_allows_itself_and_paths_below_for_its_stack_only(path: str) -> None:
    cluster, line = allowing("/srv/web/"), f"volumes: ['{path}:/data']"

    cluster.deploy(parse_app(line).spec)
    assert [*refusals_of(cluster, parse_app(line, stack="blog"))] == ["host-paths"]


@pytest.mark.parametrize("path", ["/srv", "/srv/web2", "/srv/web/../db", "/srv/web/link/../db", "/srv/db/../web"])
def test_prefix_allows_nothing_outside(path: str) -> None:
    assert [*refusals_of(allowing("/srv/web"), parse_app(f"volumes: ['{path}:/data']"))] == ["host-paths"]


def test_prefix_allows_driver_options_only_for_a_plain_bind() -> None:
    cluster, line = allowing("/srv/web"), "volumes: ['data:/data']"
    overlay = "{driver_opts: {type: overlay, o: 'lowerdir=/etc:/root', device: /srv/web}}"

    assert [*refusals_of(cluster, parse_app(line, volume=overlay))] == ["host-paths"]
    cluster.deploy(parse_app(line, volume="{driver_opts: {type: none, o: bind, device: /srv/web}}").spec)


def test_prefix_does_not_allow_the_engine_socket() -> None:
    assert [*refusals_of(allowing("/run"), parse_app("volumes: ['/run/podman:/x']"))] == ["engine-socket"]


def test_prefix_allows_a_path_inside_a_written_path() -> None:
    allowing("/srv/web").deploy(parse_app("volumes: ['/srv/web:/all', '/srv/web/db:/db']").spec)


@pytest.mark.parametrize(("scope", "path"), [("web", "/"), ("web", "srv"), ("web", "/srv/.."), (CLUSTER_SCOPE, "/srv")])
def test_invalid_prefix_is_refused(scope: str, path: str) -> None:
    with assert_refused("invalid-policy"):
        commands.allow_host_path(a_cluster_with_policies().state, scope, path)


@pytest.mark.parametrize("path", ["/etc/localtime", "/etc/timezone"])
def test_clock_files_are_allowed_read_only(path: str) -> None:
    allowing().deploy(parse_app(f"volumes: ['{path}:{path}:ro']").spec)
    assert "write ':ro'" in refusals_of(allowing(), parse_app(f"volumes: ['{path}:{path}']"))["host-paths"].message
