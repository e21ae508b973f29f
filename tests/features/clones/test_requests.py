"""What a clone gets of its parent, and who may make one."""

from typing import Any

import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.clones.stack_copies import SourceCluster, StackCopier
from swarmlet.features.volumes.core.requests import build_volume_removals
from swarmlet.model.access import AccessGrant, AccessRole
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import deployed, stateful

COMPOSE = """
services:
  web:
    image: web:1
    ports: ["8080:80"]
    networks: [default, shared]
    deploy: {replicas: 3}
    x-swarmlet:
      ingress:
        - {host: shop.example, port: 80}
        - {host: www.shop.example, redirect: "https://shop.example"}
        - {host: "*.eu.shop.example", port: 80}
  db: {image: "postgres:17", volumes: ["a_data:/var/lib/postgresql/data"]}
  files: {image: files:1, volumes: ["/srv/files:/files"]}
  mail: {image: mail:1, deploy: {mode: replicated-job}, x-swarmlet: {job: {schedule: "0 * * * *"}}}
networks:
  shared: {name: shared}
volumes:
  a_data:
"""


def clone(compose: str = COMPOSE, name: str = "copy", **fields: Any) -> tuple[dict[str, Service], tuple[str, ...]]:
    """Return the services of a clone by name, and its warnings."""
    cluster = FakeCluster.of("n1")
    cluster.deploy(parse_stack("shop", ComposeInputs((ComposeSource("compose.yaml", compose),))).spec)
    cluster.settle()
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now)
    planned = plan_clone(inputs, StackName("shop"), CloneRequest(name=name, **fields), "ada")
    copier = StackCopier(inputs, Vault(), None, AdmissionContext(is_copy=True))
    assert cluster.commit(copier.build_copy(SourceCluster(inputs.state, Vault()), planned)) and planned.clone
    return {
        service.spec.name: service for service in list_services(cluster.state, StackName(name))
    }, planned.clone.warnings


def test_clone_has_its_own_hosts_and_nothing_that_reaches_out() -> None:
    services, warnings = clone()

    web = services["web"].spec
    assert [route.host for route in web.ingress] == ["copy.shop.example"]
    assert (web.replicas, web.template.ports, list(web.networks)) == (1, (), ["copy_default", "copy_external-shared"])
    assert all(service.spec.isolated for service in services.values()) and "mail" not in services
    assert warnings == ("/srv/files is EMPTY in the clone, because it is a host path or a share",)


def test_clone_of_a_stack_that_survives_a_server_has_no_replicas() -> None:
    services, _ = clone(COMPOSE.replace(', volumes: ["/srv/files:/files"]', "") + "x-swarmlet: {survive: server}\n")

    spec = services["db"].spec
    assert (spec.volume_options, spec.replicates_anonymous_volumes, spec.template.needs_lease) == ({}, False, False)


def test_allowances_take_neither_the_parent_s_ports_nor_its_names() -> None:
    services, _ = clone(allowances=["outbound", "ports", "schedules", "networks"])

    web = services["web"].spec
    assert not web.isolated and "mail" in services
    assert web.template.ports[0].published not in (None, 8080)
    assert "shared" in web.networks and web.unlisted_networks == ("shared",)


def test_database_file_on_the_host_is_not_mounted() -> None:
    services, warnings = clone(COMPOSE.replace("/srv/files:/files", "/srv/app.db:/app.db"))

    assert not services["files"].spec.template.mounts and "/srv/app.db is EMPTY" in warnings[0]


def test_volume_that_another_stack_mounts_outlives_the_clone() -> None:
    cluster = deployed(stateful())
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(stack="rescue"))

    (step,) = build_volume_removals(ReconcileInput(cluster.state, cluster.observed, cluster.now), StackName("rescue"))

    assert cluster.commit(step) and cluster.state.volumes["web_data"].value.stack == "web"


def test_only_databases_start_before_the_sanitizer() -> None:
    services, _ = clone(sanitizer=["web", "scrub"])

    assert {name for name, service in services.items() if not service.hold} == {"db"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "shop"}, "stack shop or its volumes exist"),
        (
            {"name": "shop_a", "compose": COMPOSE.replace('"/srv/files:', '"data:') + "  data:\n"},
            "would share shop_a_data",
        ),
        ({"name": "rehearsal--bank-1", "has_routes": False}, "that name is reserved"),
        ({"name": "rehearsal--shop-1", "allowances": ["outbound"]}, "always isolated"),
        ({"compose": COMPOSE.replace("*.eu.", "*.")}, "would share [*].shop.example with another stack"),
        ({"sanitizer": ["nobody", "scrub"]}, "a sanitizer is a service"),
    ],
)
def test_unsafe_clone_is_refused(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(AdmissionError, match=message):
        clone(**fields)


def test_rehearsal_has_the_permissions_of_its_parent_alone() -> None:
    def covers(pattern: str) -> bool:
        return AccessGrant(role=AccessRole.ADMIN, stacks=(pattern,)).covers_stack("rehearsal--my-shop-1a2b3c")

    assert [covers(pattern) for pattern in ("my-shop", "my", "rehearsal-*", "*-1a2b3c")] == [True, False, False, False]
