"""The behaviour that all providers share. Each provider's test module subclasses `Contract`."""

import secrets
from collections.abc import Callable
from contextlib import suppress

import pytest
from msgspec.structs import replace

from swarmlet.features.machines.providers.interface import (
    Provider,
    ProviderFailed,
    ProviderRefused,
    Server,
    ServerRequest,
)

JOIN_TOKEN = "SWMTKN-k3Jx9Qp2LmZ7vB4nR8tYw1Cd"
USER_DATA = f"#cloud-config\nwrite_files:\n- path: /run/token\n  content: {JOIN_TOKEN}\n"
Connect = Callable[[], Provider]
"""Returns a new provider object for the same account, as a new leader would create it."""


def a_request(provider: Provider, cluster_id: str = "", **changes: object) -> ServerRequest:
    machine_id = secrets.token_hex(4)
    offer = provider.list_offers()[0]
    request = ServerRequest(cluster_id or secrets.token_hex(4), machine_id, f"pool-{machine_id}", offer, USER_DATA)
    return replace(request, **changes)


def list_ids(provider: Provider, cluster_id: str) -> list[tuple[str, str]]:
    return sorted((server.id, server.machine_id) for server in provider.list_servers(cluster_id))


class Contract:
    def test_checking_good_settings_creates_nothing(self, connect: Connect) -> None:
        provider = connect()
        provider.check_settings(provider.list_offers())
        assert provider.list_servers("check") == []

    def test_a_new_leader_lists_and_deletes_a_server(self, connect: Connect) -> None:
        request = a_request(connect())
        server = connect().create_server(request)
        assert (server.cluster_id, server.machine_id) == (request.cluster_id, request.machine_id)
        [listed] = connect().list_servers(request.cluster_id)
        assert (listed.id, listed.machine_id) == (server.id, request.machine_id)
        assert listed.address

        connect().delete_server(Server(server.id, request.cluster_id, request.machine_id))
        assert connect().list_servers(request.cluster_id) == []
        connect().delete_server(server)  # already gone

    def test_clusters_that_share_an_account_see_and_delete_only_their_own_servers(self, connect: Connect) -> None:
        provider = connect()
        ours, theirs = (provider.create_server(a_request(provider)) for _ in range(2))
        assert list_ids(provider, ours.cluster_id) == [(ours.id, ours.machine_id)]
        provider.delete_server(ours)
        assert list_ids(provider, theirs.cluster_id) == [(theirs.id, theirs.machine_id)]

    def test_a_server_survives_a_delete_with_either_tag_wrong(self, connect: Connect) -> None:
        provider = connect()
        server = provider.create_server(a_request(provider))
        for wrong in (replace(server, cluster_id="other"), replace(server, machine_id="other")):
            with suppress(ProviderRefused):
                provider.delete_server(wrong)
            assert list_ids(provider, server.cluster_id) == [(server.id, server.machine_id)]


def assert_uncertain(function: Callable[[], object], match: str) -> str:
    """Check that a call fails without claiming to have had no effect, and return its message."""
    with pytest.raises(ProviderFailed, match=match) as raised:
        function()
    assert type(raised.value) is ProviderFailed
    assert raised.value.__context__ is None
    return str(raised.value)
