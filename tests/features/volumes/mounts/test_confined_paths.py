"""Which of a container's host paths must be opened without following links."""

import pytest

from swarmlet.features.volumes.mounts.decisions import select_confined_paths
from swarmlet.model.ids import ServiceId
from swarmlet.model.policy import PolicyException, SecurityLevel, SecurityPolicy
from swarmlet.model.spec import Mount, MountKind
from swarmlet.model.transaction import Transaction, build_write, put
from tests.features.clones.clone_builders import create_clone, parse_compose
from tests.workloads.controllers.policy_builders import a_cluster_with_policies

PRIVILEGED = SecurityPolicy(scope="web", level=SecurityLevel.PRIVILEGED)


def bind(source: str) -> Mount:
    return Mount(kind=MountKind.BIND, source=source, target="/in", read_only=True)


def confined_path(mount: Mount, *policies: SecurityPolicy) -> str | None:
    cluster = a_cluster_with_policies()
    cluster.commit(Transaction((), tuple(put(policy.key, policy) for policy in policies)))
    return select_confined_paths(cluster.state, ServiceId("web.app"), [mount]).get("/in")


def with_exception_for(service: str) -> SecurityPolicy:
    exception = PolicyException(rule="host-paths", service=service, owner="admin")
    return SecurityPolicy(scope="web", exceptions=(exception,))


@pytest.mark.parametrize("path", ["/srv/web", "/srv/web/db", "/srv/web/docker.sock"])
def test_allowed_path_and_everything_in_it_are_confined(path: str) -> None:
    assert confined_path(bind(path), SecurityPolicy(scope="web", host_paths=("/srv/web",))) == path


def test_device_of_a_volume_is_confined() -> None:
    options = {"type": "none", "o": "bind", "device": "/srv/web/db/"}
    mount = Mount(kind=MountKind.VOLUME, source="web_data", target="/in", driver_options=options)

    assert confined_path(mount, SecurityPolicy(scope="web", host_paths=("/srv/web",))) == "/srv/web/db"


@pytest.mark.parametrize("path", ["/srv/web/db", "/etc/nginx/sites", "/dev/shm/web/db"])
def test_revoked_path_stays_confined(path: str) -> None:
    assert confined_path(bind(path)) == path


def test_privileged_stack_is_confined_only_where_another_stack_may_write() -> None:
    other_stack = SecurityPolicy(scope="blog", host_paths=("/srv/blog",))

    assert confined_path(bind("/srv/blog/uploads"), PRIVILEGED, other_stack) == "/srv/blog/uploads"
    assert confined_path(bind("/srv/web"), PRIVILEGED, other_stack) is None


def test_exception_releases_only_its_own_service() -> None:
    assert confined_path(bind("/srv/web"), with_exception_for("app")) is None
    assert confined_path(bind("/srv/web"), with_exception_for("monitor")) == "/srv/web"


@pytest.mark.parametrize("path", ["/etc/localtime", "/var/run/docker.sock"])
def test_system_links_that_other_rules_allow_are_followed(path: str) -> None:
    assert confined_path(bind(path)) is None


@pytest.mark.parametrize(("level", "is_confined"), [(SecurityLevel.PRIVILEGED, False), (SecurityLevel.BASELINE, True)])
def test_clone_follows_links_only_where_its_parent_does(level: SecurityLevel, is_confined: bool) -> None:
    cluster = a_cluster_with_policies()
    cluster.deploy(parse_compose("shop", "services: {app: {image: 'app:1'}}"))
    cluster.commit(build_write(SecurityPolicy(scope="shop", level=level), None))
    create_clone(cluster, "copy")

    paths = select_confined_paths(cluster.state, ServiceId("copy.app"), [bind("/etc/letsencrypt/live/a/key.pem")])

    assert bool(paths) == is_confined
