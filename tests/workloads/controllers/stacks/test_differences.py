"""Field-level deploy diffs that reveal no secrets."""

import base64
from typing import Any

import pytest

from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.service.container import FileMount
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.spec import HealthCheck, PublishedPort, ServiceSpec, TaskTemplate, TcpProbe
from swarmlet.model.state import Versioned
from swarmlet.model.written_values import WrittenValues
from swarmlet.workloads.controllers.stacks.diff import (
    HIDDEN,
    TEXT_CHARS_MAX,
    ChangeAction,
    ServiceChange,
    declared_fields,
    diff_services,
)
from tests.workloads.controllers.controllers_builders import APP


def a_service(replicas: int = 1, **template: object) -> Versioned[Service]:
    created = TaskTemplate.model_validate({"image": "web:1", **template})
    spec = ServiceSpec(name="app", template=created, replicas=replicas)
    return Versioned(Service(id=APP, stack=StackName("web"), spec=spec, revision=created.revision()), 1)


def the_change(before: Versioned[Service] | None, after: Versioned[Service] | None) -> ServiceChange:
    """Diff two services whose Compose files spell out every value."""
    written = WrittenValues(stored.value.spec.model_dump_json() for stored in (before, after) if stored)

    def mapping(stored: Versioned[Service] | None) -> dict:  # type: ignore[type-arg]
        return {APP: stored} if stored else {}

    (change,) = diff_services(mapping(before), mapping(after), written)
    return change


def fields(before: Versioned[Service], after: Versioned[Service]) -> list[tuple[str, str | None, str | None]]:
    return [(field.key, field.before, field.after) for field in the_change(before, after).fields]


def a_file(content: bytes, secret: bool) -> FileMount:
    return FileMount(target="/run/x", content_base64=base64.b64encode(content).decode(), secret=secret)


def test_services_are_added_removed_and_left_alone() -> None:
    assert the_change(None, a_service()).action is ChangeAction.ADD
    assert the_change(a_service(), None).action is ChangeAction.REMOVE
    assert the_change(a_service(), a_service()).action is ChangeAction.UNCHANGED


def test_replica_change_replaces_no_task() -> None:
    change = the_change(a_service(1), a_service(3))

    assert (change.action, change.replaces_tasks) == (ChangeAction.CHANGE, False)
    assert [(field.key, field.before, field.after) for field in change.fields] == [("deploy.replicas", "1", "3")]


def test_a_change_of_the_template_replaces_tasks() -> None:
    change = the_change(a_service(), a_service(image="web:2"))

    assert change.replaces_tasks
    assert [(field.key, field.before, field.after) for field in change.fields] == [("image", "web:1", "web:2")]


def test_diff_uses_compose_field_names() -> None:
    check = HealthCheck(probe=TcpProbe(port=80))
    slower = check.model_copy(update={"interval_s": 60.0})

    assert fields(a_service(health_check=check), a_service(health_check=slower)) == [
        ("healthcheck.interval_s", "30.0", "60.0")
    ]
    assert fields(a_service(), a_service(limits={"memory_bytes": 9})) == [
        ("deploy.resources.limits.memory_bytes", "0", "9")
    ]


def test_list_items_are_diffed_individually() -> None:
    one, two = (PublishedPort(target=80, published=port) for port in (8080, 8081))

    ((key, before, after),) = fields(a_service(ports=(one,)), a_service(ports=(one, two)))

    assert (key, before) == ("ports.8081", None)
    assert after and '"published": 8081' in after


def test_secret_contents_are_hidden() -> None:
    before, after = (a_service(files=(a_file(text, secret=True),)) for text in (b"hunter2", b"hunter3"))

    ((key, old, new),) = fields(before, after)

    assert key == "files./run/x"
    assert old == f"secret, owner 0:0, mode 0444, contents {HIDDEN}"
    assert new == f"{old}, another"


def test_contents_of_configs_are_hidden_too() -> None:
    before, after = (a_service(files=(a_file(text, secret=False),)) for text in (b"one", b"other"))

    ((_, old, new),) = fields(before, after)

    assert old and new and old.endswith(HIDDEN) and new == f"{old}, another"
    assert base64.b64encode(b"other").decode() not in new


def test_variables_with_secret_like_names_are_hidden() -> None:
    before = a_service(environment={"DB_PASSWORD": "one", "MODE": "a", "URL": "pg://me:pass@db/x", "API_TOKEN": "t"})
    after = a_service(environment={"DB_PASSWORD": "two", "MODE": "b", "URL": "pg://me:word@db/y"})

    assert fields(before, after) == [
        ("environment.DB_PASSWORD", HIDDEN, f"{HIDDEN}, another"),
        ("environment.MODE", "a", "b"),
        ("environment.URL", f"pg://me:{HIDDEN}@db/x", f"pg://me:{HIDDEN}@db/y"),
        ("environment.API_TOKEN", HIDDEN, None),
    ]


def test_ingress_diff_is_keyed_by_route_and_hides_password_hashes() -> None:
    def answering(**policy: Any) -> Versioned[Service]:
        route = HttpRoute(host="a.example.org", port=80, policy=HttpPolicy(**policy))
        service = a_service().value
        spec = service.spec.model_copy(update={"ingress": (route,)})
        return Versioned(service.model_copy(update={"spec": spec}), 1)

    place = "x-swarmlet.ingress.a.example.org/"
    assert fields(a_service(), answering())[:1] == [(place, None, '{"port": 80, "plain": "auto"}')]
    assert fields(answering(users={"ann": "$2y$one"}), answering(users={"ann": "$2y$two"})) == [
        (f"{place}.users.ann", HIDDEN, f"{HIDDEN}, another")
    ]
    assert "$2y$" not in str(
        declared_fields(answering(users={"ann": "$2y$one"}).value.spec, WrittenValues(["$$2y$$one"]))
    )


def test_long_value_is_truncated() -> None:
    ((_, _, new),) = fields(a_service(), a_service(environment={"A": "x" * 10_000}))

    assert new and len(new) == TEXT_CHARS_MAX


@pytest.mark.parametrize(
    ("mount", "text"),
    [
        ({"kind": "volume", "source": "web_data"}, "volume web_data"),
        ({"kind": "volume"}, "anonymous volume"),
        ({"kind": "bind", "source": "/srv/data", "read_only": True}, "host path /srv/data, read-only"),
        (
            {"kind": "tmpfs", "size_bytes": 64 << 20, "mode": 0o1777, "options": ["noexec"]},
            "tmpfs, size 64 MiB, mode 1777, noexec",
        ),
        ({"kind": "volume", "source": "v", "is_external": True, "no_copy": True}, "volume v, external, nocopy"),
        ({"kind": "volume", "source": "v", "seed": "a", "seed_value": "b"}, "volume v, with the project's files"),
    ],
)
def test_added_or_removed_mount_is_described_in_words(mount: dict[str, object], text: str) -> None:
    mounting = a_service(mounts=[{"target": "/data", **mount}])

    assert fields(a_service(), mounting) == [("volumes./data", None, text)]
    assert fields(mounting, a_service()) == [("volumes./data", text, None)]


def test_description_of_a_mount_hides_its_password_and_its_unwritten_options() -> None:
    options = {"type": "cifs", "o": "username=ada,password=hunter2hunter2"}
    mounting = a_service(mounts=[{"kind": "volume", "source": "v", "target": "/data", "driver_options": options}])

    ((_, _, text),) = fields(a_service(), mounting)
    unwritten = declared_fields(mounting.value.spec, WrittenValues(["type: cifs"]))["volumes./data"]

    assert text is not None and "username=ada" in text and "hunter2" not in text
    assert unwritten == f"volume v, type: cifs, o: {HIDDEN}"
