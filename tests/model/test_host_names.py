"""The lasting host names of replicas. Data depends on them, so the expected values must never change."""

import pytest

from swarmlet.model.host_names import host_name_prefix, replica_host_name


@pytest.mark.parametrize(
    ("service", "slot", "node", "expected"),
    [
        ("db", 1, "node1", "db-1"),
        ("My_Queue.v2", 12, "node1", "my-queue-v2-12"),
        ("_3scale", 1, "node1", "x-3scale-1"),
        ("agent", 0, "rack_2", "agent-rack-2"),
        ("q" * 63, 1, "node1", "q" * 40 + "-9b4977-1"),
        ("agent", 0, "n" * 63, "agent-" + "n" * 50 + "-3a0da6"),
    ],
)
def test_host_name_is_one_dns_label(service: str, slot: int, node: str, expected: str) -> None:
    assert replica_host_name(service, slot, node) == expected
    assert expected.startswith(host_name_prefix(service))
