"""A port on all addresses beside a virtual address with the same number."""

import select
import socket
from contextlib import ExitStack

import pytest

from swarmlet.cluster.transport import CannotListen
from swarmlet.model.ids import Address
from swarmlet.network.loopback.sharing import FOREIGN_AFTER_S, LEFT_FOR_S, PortOpener
from swarmlet.network.protocol.table import TCP, UDP, PublishedAddress
from swarmlet.node.runtime import listeners

VIP, ALL, PORT = "127.200.1.2", "0.0.0.0", 18764


@pytest.mark.parametrize("protocol", [TCP, UDP])
@pytest.mark.parametrize("order", [(VIP, ALL), (ALL, VIP)])
def test_each_gets_its_own_clients_and_a_second_agent_gets_none(protocol: str, order: tuple[str, str]) -> None:
    opener = PortOpener()
    with ExitStack() as stack:
        opened = {
            host: stack.enter_context(opener.open(PublishedAddress(host, PORT, protocol), Address(host, PORT)))
            for host in order
        }

        for asked, meant in [(VIP, opened[VIP]), ("127.0.0.1", opened[ALL])] * 10:
            with socket.socket(type=meant.type) as client:
                client.connect((asked, PORT))
                client.send(b"x")
                assert select.select(list(opened.values()), [], [], 10)[0] == [meant]
                meant.accept()[0].close() if protocol == TCP else meant.recv(1)

        with pytest.raises(CannotListen):
            PortOpener().open(PublishedAddress(ALL, PORT, protocol), Address(ALL, PORT))


def test_a_program_that_restarts_finds_its_port_free() -> None:
    moments = iter((0, FOREIGN_AFTER_S, FOREIGN_AFTER_S + 1, FOREIGN_AFTER_S + LEFT_FOR_S))
    opener, wanted = PortOpener(lambda: next(moments)), (PublishedAddress(VIP, PORT), Address(VIP, PORT))
    with socket.create_server((ALL, PORT)):
        for _ in range(2):
            with pytest.raises(CannotListen):
                opener.open(*wanted)

    with pytest.raises(CannotListen, match="left for"):
        opener.open(*wanted)
    socket.create_server((ALL, PORT)).close()
    opener.open(*wanted).close()


def test_a_virtual_address_is_not_taken_for_another_programs_port() -> None:
    with PortOpener().open(PublishedAddress(VIP, PORT), Address(VIP, PORT)):
        found = [*listeners.listening_sockets(), *listeners.read_from(listeners.TABLES)]

    assert PORT not in {each.port for each in found}
