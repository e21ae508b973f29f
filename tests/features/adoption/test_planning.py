"""The plan of an adoption follows from the files and from what Docker reports, and refuses whatever differs."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from swarmlet.compose import ParsedStack, parse_stack
from swarmlet.features.adoption.commands.engine import find_host_named_path
from swarmlet.features.adoption.core import docker
from swarmlet.features.adoption.core.planning import Copy, Plan, Port, Survey, list_placement_problems, plan_adoption
from swarmlet.features.projects.commands.compose_files import read_compose_files
from swarmlet.model.volume_claims import path_label
from tests.features.volumes.trees import write_tree

IMAGE = {"Env": ["PATH=/bin"], "Cmd": ["serve"]}
Json = dict[str, Any]


def a_container(service: str = "web", number: int = 1, project: str = "shop", config: Json = {}, **fields: Any) -> Json:  # noqa: B006
    labels = {"project": project, "service": service, "container-number": str(number)}
    compose_labels = {docker.LABEL_PREFIX + name: value for name, value in labels.items()}
    name = f"{project}-{service}-{number}"
    settings = {**IMAGE, "Image": "app:1", "Labels": compose_labels, **config}
    return {
        "Id": name,
        "Name": f"/{name}",
        "Image": "sha256:1",
        "State": {"Running": True},
        "Config": settings,
    } | fields


def a_volume(name: str, target: str = "/data") -> Json:
    return {"Type": "volume", "Name": name, "Source": f"/docker/{name}", "Destination": target}


def a_bind(source: object, target: str = "/data") -> Json:
    return {"Type": "bind", "Source": str(source), "Destination": target}


def parse_project(folder: Path) -> ParsedStack:
    return parse_stack(*read_compose_files([folder / "compose.yaml"], environment={}, stack="shop"))


def make_plan(
    folder: Path,
    services: dict[str, Json],
    *containers: Json,
    image: Json = IMAGE,
    volume: Json | None = None,
    options: dict[str, str] | None = None,
    written: Sequence[str] = (),
    secrets: Json | None = None,
) -> Plan:
    named_services = {name: {"image": "app:1", **keys} for name, keys in services.items()}
    file = folder / "compose.yaml"
    file.write_text(
        json.dumps({"services": named_services, "volumes": {"data": volume or {}}, "secrets": secrets or {}})
    )
    inspected = msgspec.convert(containers, list[docker.Container])
    volumes = {}
    for container in inspected:
        volumes |= {mount.name: docker.Volume(mount.name, options=options) for mount in container.mounts}
    images = {id_: msgspec.convert({"Id": id_, "Config": image}, docker.Image) for id_ in ("sha256:1", "sha256:2")}
    host_named_paths = {container.id: find_host_named_path(container) for container in inspected}
    survey = Survey(inspected, images, volumes, {"shop-web-1": written}, host_named_paths, {})
    return plan_adoption(parse_project(folder), str(folder), survey)


def test_takes_images_volumes_and_ports_in_the_order_of_dependencies(tmp_path: Path) -> None:
    services: dict[str, Json] = {"web": {"ports": ["80:8080"], "depends_on": ["db"]}, "db": {"volumes": ["data:/data"]}}
    web = a_container(HostConfig={"PortBindings": {"8080/tcp": [{"HostPort": "80"}]}})
    plan = make_plan(tmp_path, services, web, a_container("db", Mounts=[a_volume("shop_data")], Image="sha256:2"))
    assert plan.problems == plan.notes == []
    assert plan.images == {"web": "sha256:1", "db": "sha256:2"}
    assert plan.copies == {Copy("shop_data", "/docker/shop_data")}
    assert plan.ports == {Port(80, "tcp")}
    assert [[container.service for container in wave] for wave in plan.waves] == [["db"], ["web"]]


def test_each_replica_keeps_the_volume_that_its_image_declares(tmp_path: Path) -> None:
    replicas = a_container(number=7, Mounts=[a_volume("b")]), a_container(number=2, Mounts=[a_volume("a")])
    plan = make_plan(tmp_path, {"web": {"scale": 2}}, *replicas, image=IMAGE | {"Volumes": {"/data/": {}}})
    name = f"shop.web~{path_label('/data')}"
    assert plan.problems == []
    assert plan.copies == {
        Copy(name, "/docker/a", is_anonymous=True),
        Copy(f"{name}~2", "/docker/b", is_anonymous=True),
    }


def test_data_directories_are_copied_and_configuration_is_not(tmp_path: Path) -> None:
    (tmp_path / "data/inner").mkdir(parents=True)
    (tmp_path / "app.conf").touch()
    services = {
        "web": {"volumes": ["./data:/data", "./app.conf:/app.conf:ro"]},
        "db": {"volumes": ["./data/inner:/db"]},
    }
    web = a_container(Mounts=[a_bind(tmp_path / "data"), a_bind(tmp_path / "app.conf", "/app.conf")])
    plan = make_plan(tmp_path, services, web, a_container("db", Mounts=[a_bind(tmp_path / "data/inner", "/db")]))
    assert plan.problems == []
    assert {copy.source for copy in plan.copies} == {f"{tmp_path}/data", f"{tmp_path}/data/inner"}


@pytest.mark.parametrize(
    ("keys", "container", "expected"),
    [
        ({"environment": {"KEY": "hunter2"}}, a_container(), "the variable KEY"),
        ({}, a_container(config={"Env": ["PATH=/bin", "KEY=hunter2"]}), "the variable KEY"),
        ({"image": "app:2"}, a_container(), "its image"),
        ({"command": ["other"]}, a_container(), "its command"),
        ({}, a_container(config={"Entrypoint": ["other"]}), "its command"),
        ({"user": "12"}, a_container(), "its user"),
        ({"ports": ["80:80"]}, a_container(), "its ports"),
        ({}, a_container(HostConfig={"PortBindings": {"80/tcp": [{"HostPort": "80"}]}}), "its ports"),
        ({"scale": 2}, a_container(), "Set deploy.replicas to 1"),
        ({"volumes": ["data:/data"]}, a_container(), "its mount at /data"),
        ({"volumes": ["data:/data"]}, a_container(Mounts=[a_volume("shop_old")]), "its mount at /data"),
        ({"volumes": ["data:/data"]}, a_container(Mounts=[a_bind("/srv/data")]), "its mount at /data"),
        ({"volumes": ["./data:/data"]}, a_container(Mounts=[a_bind("/srv/data")]), "its mount at /data"),
        ({}, a_container(Mounts=[a_volume("shop_data")]), "its mount at /data"),
        ({}, a_container(Mounts=[a_bind("/srv/data")]), "its mount at /data"),
        ({}, a_container(project="other"), "has no container"),
        ({"profiles": ["extra"]}, a_container(), "COMPOSE_PROFILES"),
    ],
)
def test_difference_is_refused(tmp_path: Path, keys: Json, container: Json, expected: str) -> None:
    (problem,) = make_plan(tmp_path, {"web": keys, "db": {}}, container, a_container("db")).problems
    assert expected in problem
    assert "hunter2" not in problem


@pytest.mark.parametrize(
    ("keys", "container"),
    [
        ({"image": "docker.io/library/app:1"}, a_container()),
        ({"build": "."}, a_container(config={"Image": "shop-web"})),
        ({"entrypoint": ["other"]}, a_container(config={"Entrypoint": ["other"], "Cmd": None})),
        ({"environment": ["UNSET"]}, a_container(config={"Env": ["PATH=/bin", "UNSET"]})),
        ({"tmpfs": ["/data"]}, a_container(Mounts=[{"Type": "tmpfs", "Destination": "/data"}])),
        ({"network_mode": "host", "ports": ["80:80"]}, a_container()),
    ],
)
def test_other_spelling_is_accepted(tmp_path: Path, keys: Json, container: Json) -> None:
    assert make_plan(tmp_path, {"web": keys}, container).problems == []


@pytest.mark.parametrize(
    ("keys", "container", "expected"),
    [
        ({"volumes": ["/srv/data:/data"]}, a_container(Mounts=[a_bind("/srv/data")]), "keeps using /srv/data in place"),
        ({"ports": ["80"]}, a_container(HostConfig={"PortBindings": {"80/tcp": [{}]}}), "gets another number"),
        ({}, a_container(State={"Running": False}), "will be started"),
        ({"volumes": ["/data"], "x-swarmlet": {"pin_to_data": False}}, a_container(Mounts=[a_volume("a")]), "empty"),
    ],
)
def test_change_of_behaviour_is_stated(tmp_path: Path, keys: Json, container: Json, expected: str) -> None:
    plan = make_plan(tmp_path, {"web": keys}, container)
    assert plan.problems == []
    assert plan.copies == set()
    assert expected in plan.notes[0]


@pytest.mark.parametrize("lasting", [[], ["/app/secret.key"], ["/app/db.sqlite", "/tmpfiles"]])
def test_files_outside_volumes_are_a_risk_unless_they_are_temporary(tmp_path: Path, lasting: list[str]) -> None:
    written = ["/tmp", "/tmp/a", "/var", "/var/lib", "/var/lib/data", "/app", "/app/__pycache__/a.pyc", *lasting]
    web = a_container(Mounts=[a_volume("shop_data", "/var/lib/data")])
    plan = make_plan(tmp_path, {"web": {"volumes": ["data:/var/lib/data"]}}, web, written=written)
    assert plan.notes == ["web has temporary files and logs, which stay in Docker: /app/__pycache__/a.pyc, /tmp/a."]
    assert [risk.id for risk in plan.risks] == (["detaches-data:shop.web"] if lasting else [])
    assert all(f"container: {', '.join(lasting)}. " in risk.text for risk in plan.risks)


def test_every_path_that_stops_being_shared_is_named_with_the_remedy(tmp_path: Path) -> None:
    write_tree(tmp_path, {"site/index.html": b"v1", "app.conf": b"", "tls.key": b"key"})
    (tmp_path / "consume").mkdir()
    keys = {"volumes": ["./consume:/consume", "./site:/site:ro", "./app.conf:/app.conf:ro"], "secrets": ["key"]}
    mounts = [a_bind(tmp_path / name, f"/{name}") for name in ("consume", "site", "app.conf")]
    web = a_container(Mounts=[*mounts, a_bind(tmp_path / "tls.key", "/run/secrets/key")])
    plan = make_plan(tmp_path, {"web": keys}, web, secrets={"key": {"file": "./tls.key"}})
    assert plan.problems == []
    for name, note in zip(("consume", "site", "app.conf", "tls.key"), plan.notes, strict=True):
        assert f"{name} is NO LONGER SHARED with the host" in note
        assert note.endswith(f"mount it by its absolute path {tmp_path / name}.")


def test_replicas_keep_their_host_names_whatever_their_files_are_called(tmp_path: Path) -> None:
    mounts = [a_volume("shop_data")]
    replicas = [a_container(number=number, config={"Hostname": f"0f8{number}"}, Mounts=mounts) for number in (1, 2)]
    keys = {"scale": 2, "volumes": ["data:/data"], "x-swarmlet": {"volume_mode": "shared"}}
    assert make_plan(tmp_path, {"web": keys}, *replicas).host_names == {"shop_data": {"web-1": "0f81", "web-2": "0f82"}}


def test_volume_that_is_mounted_only_while_in_use_is_never_copied(tmp_path: Path) -> None:
    services = {"web": {"volumes": ["data:/data"]}}
    web = a_container(Mounts=[a_volume("shop_data")])
    options = {"type": "nfs", "device": ":/data", "o": "addr=192.0.2.1"}
    undeclared = make_plan(tmp_path, services, web, options=options)
    declared = make_plan(tmp_path, services, web, options=options, volume={"driver_opts": options})
    assert "not a plain local volume" in undeclared.problems[0]
    assert declared.problems == []
    assert undeclared.copies == declared.copies == set()


@pytest.mark.parametrize(
    ("other", "problem", "note"),
    [
        (a_container(project="other", Mounts=[a_volume("shop_data")]), "also uses", ""),
        (a_container(project="other", Mounts=[a_bind("/docker/shop_data/part")]), "also uses", ""),
        (a_container(project="other", Mounts=[a_volume("shop_data")], State={"Running": False}), "", ""),
        (a_container(project="other", Mounts=[a_bind("/")]), "", "only Docker's old data"),
        (a_container(project="other", NetworkSettings={"Networks": {"proxy": {}}}), "", "NOT reach each other"),
        (a_container(""), "one-off", ""),
        (a_container("old"), "the files lack it", ""),
        (a_container("old", State={"Running": False}), "", "stay in Docker"),
    ],
)
def test_other_containers_are_considered(tmp_path: Path, other: Json, problem: str, note: str) -> None:
    web = a_container(Mounts=[a_volume("shop_data")], NetworkSettings={"Networks": {"proxy": {}}})
    plan = make_plan(tmp_path, {"web": {"volumes": ["data:/data"]}}, web, other)
    assert [problem in text for text in plan.problems] == ([True] if problem else [])
    assert [note in text for text in plan.notes] == ([True] if note else [])


def test_replicas_with_different_images_are_refused(tmp_path: Path) -> None:
    plan = make_plan(tmp_path, {"web": {"scale": 2}}, a_container(), a_container(number=2, Image="sha256:2"))
    assert "several images" in plan.problems[0]


def test_host_path_inside_a_copied_directory_is_refused(tmp_path: Path) -> None:
    services = {"web": {"volumes": ["./data:/data"]}, "db": {"volumes": [f"{tmp_path}/data/db:/data"]}}
    web = a_container(Mounts=[a_bind(tmp_path / "data")])
    plan = make_plan(tmp_path, services, web, a_container("db", Mounts=[a_bind(tmp_path / "data/db")]))
    assert "would not follow the volume" in plan.problems[0]


@pytest.mark.parametrize(("keys", "is_refused"), [({}, True), ({"hostname": "0f82"}, False), ({"uts": "host"}, False)])
def test_data_that_is_named_after_the_host_name_needs_that_name(tmp_path: Path, keys: Json, is_refused: bool) -> None:
    (tmp_path / "data/mnesia/rabbit@0f82").mkdir(parents=True)
    web = a_container(config={"Hostname": "0f82"}, Mounts=[a_bind(tmp_path / "data")])
    problems = make_plan(tmp_path, {"web": {"volumes": ["./data:/data"], **keys}}, web).problems
    assert ["Add 'hostname: \"0f82\"'" in problem for problem in problems] == ([True] if is_refused else [])


@pytest.mark.parametrize(("port", "is_refused"), [(443, True), (9000, False)])
def test_proxy_that_finds_its_backends_through_docker_is_refused(tmp_path: Path, port: int, is_refused: bool) -> None:
    socket = "/var/run/docker.sock"
    services = {"web": {"volumes": [f"{socket}:{socket}:ro"], "ports": [f"{port}:80"]}}
    bindings = {"PortBindings": {"80/tcp": [{"HostPort": str(port)}]}}
    plan = make_plan(tmp_path, services, a_container(Mounts=[a_bind(socket, socket)], HostConfig=bindings))
    (text,) = plan.problems if is_refused else plan.notes
    assert "Docker's socket" in text
    assert bool(plan.problems) == is_refused


HERE = {"deploy": {"placement": {"constraints": ["node.hostname==vps"]}}}
ELSEWHERE = {"deploy": {"placement": {"constraints": ["node.hostname!=vps"]}}}
HOST_BIND = {"type": "none", "o": "bind", "device": "/srv/data"}


@pytest.mark.parametrize(
    ("keys", "mounts", "is_refused"),
    [
        ({"volumes": ["/srv/data:/data"]}, [a_bind("/srv/data")], True),
        ({"volumes": ["/srv/data:/data:ro"]}, [a_bind("/srv/data")], True),
        ({"network_mode": "host"}, [], True),
        ({"network_mode": "host", **ELSEWHERE}, [], True),
        ({"network_mode": "host", **HERE}, [], False),
        ({"network_mode": "host", "deploy": {"mode": "global"}}, [], False),
        ({"network_mode": "host", "volumes": ["data:/data"]}, [a_volume("shop_data")], False),
        ({"volumes": ["/etc/localtime:/data:ro"]}, [a_bind("/etc/localtime")], False),
        ({}, [], False),
    ],
)
def test_service_that_needs_this_host_must_be_tied_to_it(
    tmp_path: Path, keys: Json, mounts: list[Json], is_refused: bool
) -> None:
    plan = make_plan(tmp_path, {"web": keys}, a_container(Mounts=mounts))
    problems = list_placement_problems(parse_project(tmp_path), plan, "vps")
    assert ["node.hostname==vps" in problem for problem in problems] == ([True] if is_refused else [])


def test_volume_that_binds_a_host_path_must_be_tied_to_this_host(tmp_path: Path) -> None:
    web = a_container(Mounts=[a_volume("shop_data")])
    services = {"web": {"volumes": ["data:/data"]}}
    plan = make_plan(tmp_path, services, web, options=HOST_BIND, volume={"driver_opts": HOST_BIND})
    (problem,) = list_placement_problems(parse_project(tmp_path), plan, "vps")
    assert "/srv/data" in problem


def test_single_file_that_docker_may_write_is_refused(tmp_path: Path) -> None:
    (tmp_path / "app.db").touch()
    web = a_container(Mounts=[a_bind(tmp_path / "app.db")])
    (problem,) = make_plan(tmp_path, {"web": {"volumes": ["./app.db:/data"]}}, web).problems
    assert problem.startswith("./app.db would become read-only")
    assert make_plan(tmp_path, {"web": {"volumes": ["./app.db:/data:ro"]}}, web).problems == []


def test_container_starts_after_the_one_whose_network_it_joins(tmp_path: Path) -> None:
    services: dict[str, Json] = {"app": {"network_mode": "service:vpn"}, "vpn": {}}
    app = a_container("app", HostConfig={"NetworkMode": "container:shop-vpn-1"})
    plan = make_plan(tmp_path, services, app, a_container("vpn"))
    assert [container.service for container in plan.containers] == ["vpn", "app"]
