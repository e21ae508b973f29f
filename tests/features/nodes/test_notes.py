"""The standing conditions in `swarmlet status`."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from swarmlet.api.service_views import service_view
from swarmlet.features.nodes.notes import HostLookups, list_notes
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.spec import TaskTemplate
from tests.features.stacks.routes.test_outages import routed, running
from tests.features.volumes.test_views import snapshot_of
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack

INGRESS = "93.184.215.14"
RECORDS = {"right.example.org": {INGRESS}, "wrong.example.org": {"93.184.215.99"}, "new.example.org": set[str]()}


class Dns:
    def __init__(self) -> None:
        self.queries: list[Sequence[str]] = []

    def resolve(self, hosts: Sequence[str]) -> dict[str, set[str]]:
        self.queries.append(hosts)
        return {host: RECORDS[host] for host in hosts if host in RECORDS}


async def notes_of(cluster: FakeCluster, lookups: HostLookups | None = None, *, may_read: bool = True) -> list[str]:
    snapshot = snapshot_of(cluster)
    services = [service_view(snapshot, stored.value) for stored in cluster.state.services.values() if may_read]
    return await list_notes(snapshot, lambda _stack: may_read, services, lookups or HostLookups(Dns().resolve))


def serving_publicly(*hosts: str) -> FakeCluster:
    routes = tuple(HttpRoute(host=host, port=80, policy=HttpPolicy()) for host in hosts)
    cluster = running(a_service().model_copy(update={"ingress": routes}))
    cluster.nodes[NodeId("n1")] = replace(cluster.nodes[NodeId("n1")], address=Address(INGRESS, 8421))
    return cluster


async def test_a_stack_without_routes_or_images_in_the_registry_has_no_notes() -> None:
    assert await notes_of(running(a_service())) == []


async def test_untrusted_certificates_are_one_note() -> None:
    assert await notes_of(running(routed("app", 1), routed("admin", 1))) == [
        "Browsers do not trust the certificate of admin.test, app.test. See 'swarmlet network cert ls'."
    ]


async def test_a_route_without_replicas_is_a_note() -> None:
    assert "Nothing serves the routes of web.app, as the replica count is 0." in await notes_of(
        running(routed("app", 0))
    )


async def test_dns_records_that_point_elsewhere_or_are_missing_are_one_note() -> None:
    dns = Dns()
    lookups = HostLookups(dns.resolve)
    cluster = serving_publicly(*RECORDS, "unanswered.example.org", "private.test")

    notes = [await notes_of(cluster, lookups) for _ in range(2)]

    assert notes[0] == notes[1]
    assert notes[0][-1] == (
        "The DNS records of new.example.org, wrong.example.org do not point to this cluster. "
        f"Unless a proxy forwards to it, point them to {INGRESS}."
    )
    assert dns.queries == [sorted([*RECORDS, "unanswered.example.org"])]


async def test_a_caller_gets_no_notes_about_other_stacks() -> None:
    assert await notes_of(serving_publicly(*RECORDS), may_read=False) == []


async def test_a_missing_or_outdated_vulnerability_database_is_a_note() -> None:
    pytest.importorskip("swarmlet.features.scanning")  # it can be removed
    from tests.features.scanning.scan_builders import add_image, set_database

    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(a_service(template=TaskTemplate(image=add_image(cluster, 1)))))
    (missing,) = await notes_of(cluster)
    set_database(cluster)
    assert await notes_of(cluster) == []

    cluster.now += 30 * 86_400

    (outdated,) = await notes_of(cluster)
    assert "there is no vulnerability database" in missing
    assert "the vulnerability database is outdated" in outdated
