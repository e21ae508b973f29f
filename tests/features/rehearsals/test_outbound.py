"""Tests for telling the destinations that isolation denies from those that fail in production too."""

import pytest

from swarmlet.dataplane.protocol.directory import ServiceDirectory, ServiceEntry
from swarmlet.features.rehearsals.outbound import is_open_to_production, strip_search_domain
from swarmlet.model.ids import ServiceId

WEB = ServiceEntry(ServiceId("shop.web"), "10.211.0.2", {"shop": (), "shared": ()})
OTHERS = {"shop.db": "shop", "data.postgres": "shared", "blog.cache": "blog"}
DIRECTORY = ServiceDirectory(ServiceEntry(ServiceId(id_), id_, {network: ()}) for id_, network in OTHERS.items())


def is_counted(name: str, client: ServiceEntry = WEB) -> bool:
    destination = strip_search_domain(name, ["corp.test"], [name])
    return is_open_to_production(destination, client, DIRECTORY, {"shop", "data", "blog"})


@pytest.mark.parametrize("name", ["api.example.com", "203.0.113.9:443", "postgres", "postgres.corp.test", "db.shop"])
def test_a_destination_that_production_may_reach_counts(name: str) -> None:
    assert is_counted(name)


@pytest.mark.parametrize(
    "name", ["dbb", "db", "dbb.corp.test", "dbb.shop", "tasks.dbb", "cache.blog", "1.in-addr.arpa"]
)
def test_a_name_that_would_fail_in_production_does_not_count(name: str) -> None:
    assert not is_counted(name)


def test_the_outside_does_not_count_for_a_service_that_is_isolated_in_production() -> None:
    assert not is_counted("api.example.com", WEB._replace(isolated=True))
