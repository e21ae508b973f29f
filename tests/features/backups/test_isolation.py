"""The copy of a stack shares nothing with the original, and a deploy warns about gaps in the protection."""

import pytest

from swarmlet.model.access import AccessGrant, AccessRole
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service, Stack
from swarmlet.model.spec import MountKind, ServiceSpec
from swarmlet.model.transaction import build_write, merge_all
from swarmlet.model.volume_claims import Replica
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.stack_isolation import Isolation, select_services
from tests.compose.compose_builders import parse
from tests.features.volumes.core.simulation import Simulation

SHOP, COPY = StackName("shop"), StackName("copy")
COMPOSE = """
services:
  db:
    image: postgres:17
    privileged: true
    network_mode: host
    cap_add: [NET_ADMIN, IPC_LOCK]
    secrets: [token]
    volumes: [data:/data, outside:/outside, share:/share, /srv/logs:/logs, /srv/app.conf:/app.conf,
              /var/run/docker.sock:/docker.sock:ro, /etc/localtime:/etc/localtime:ro, /srv/pg:/pg:ro]
  queue:
    image: rabbitmq:4
    deploy: {replicas: 3}
    x-swarmlet: {volume_mode: per-replica}
    volumes: [queue:/var/lib/rabbitmq]
  web:
    image: web
    ports: ["8080:80"]
    networks: [proxy]
    depends_on: [db]
    x-swarmlet: {ingress: [{host: shop.example.com, port: 80}]}
  report: {image: web, x-swarmlet: {job: {schedule: "@daily"}}}
secrets: {token: {external: true}}
networks: {proxy: {external: true}}
volumes:
  data: {x-swarmlet: {replicas: 2, backup: {}}}
  queue:
  outside: {external: true}
  share: {driver_opts: {type: nfs, device: ":/share"}}
"""


def deploy(compose: str) -> tuple[ReconcileInput, dict[str, ServiceSpec]]:
    """Return three nodes with the services of a Compose file, and those services."""
    sim, specs = Simulation(1, replicas=(1,), is_scripted=True), parse(compose).spec.services
    sim.step(5)
    services = [Service(id=f"shop.{name}", stack=SHOP, spec=spec, revision="r") for name, spec in specs.items()]
    stack = Stack(name=SHOP, services=tuple(specs), deployed_at=0)
    writes = merge_all(build_write(written, None) for written in (stack, *services))
    return ReconcileInput(sim.state.after(writes), sim.observed, sim.now), specs


@pytest.fixture(scope="module")
def copies() -> dict[str, ServiceSpec]:
    inputs, specs = deploy(COMPOSE)
    return Isolation(inputs.state, SHOP, COPY, [Replica(ServiceId("shop.queue"), n) for n in (2, 3)]).isolate(specs)


def test_a_copy_has_no_way_in_or_out_and_no_schedule(copies: dict[str, ServiceSpec]) -> None:
    assert sorted(copies) == ["db", "queue", "web"]
    for spec in copies.values():
        assert spec.isolated and spec.replicas == 1 and spec.template.options.network == "bridge"
        assert not (spec.ingress or spec.template.ports or spec.volume_options or spec.template.options.privileged)
        assert spec.template.options.oom_score_adj == 1000
    assert list(copies["web"].networks) == ["copy_external-proxy"]
    assert copies["db"].template.cap_add == ("IPC_LOCK",)


def test_a_copy_writes_only_to_its_own_volumes(copies: dict[str, ServiceSpec]) -> None:
    template = copies["db"].template
    volumes = [mount for mount in template.mounts if mount.kind is MountKind.VOLUME]
    binds = [mount for mount in template.mounts if mount.kind is MountKind.BIND]

    assert [mount.target for mount in volumes] == ["/data", "/outside", "/share", "/logs"]
    assert all(
        mount.source.startswith("copy_") and not (mount.driver_options or mount.is_external) for mount in volumes
    )
    assert [(mount.source, mount.read_only) for mount in binds] == [("/srv/app.conf", True), ("/etc/localtime", True)]
    assert [file.source for file in template.files] == ["copy:external~token"]


def test_the_copy_of_a_later_replica_keeps_its_host_name(copies: dict[str, ServiceSpec]) -> None:
    assert copies["queue"].template.options.hostname == "queue-2"


def test_a_database_is_tested_alone_and_an_application_with_its_stack() -> None:
    state = deploy(COMPOSE)[0].state

    assert select_services(state, SHOP, [ServiceId("shop.db")]) == {"db"}
    assert select_services(state, SHOP, [ServiceId("shop.web")]) == {"db", "queue", "web"}


def test_no_stack_pattern_grants_access_to_a_test_restore() -> None:
    name = name_temporary_clone(ClonePurpose.BACKUP_TEST, "bank", "1a2b3c")

    assert not AccessGrant(role=AccessRole.DEPLOYER, stacks=("*test*",)).covers_stack(name)
    assert AccessGrant(role=AccessRole.DEPLOYER).covers_stack(name)
