"""Tests for the DNS server and its upstream resolver, over real sockets."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
from dnslib import RCODE, RR, A, DNSRecord

from lab.ports import a_free_port
from swarmlet.cluster.transport.accepting import Acceptor
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.dataplane.dns import server as name_server
from swarmlet.dataplane.dns import upstream
from swarmlet.dataplane.dns.server import CONNECTIONS_PER_TASK_MAX, DiscoveryState, DnsServer
from swarmlet.dataplane.dns.upstream import LENGTH, UpstreamResolver, parse_resolv_conf
from swarmlet.dataplane.protocol.directory import ServiceDirectory
from swarmlet.dataplane.protocol.egress import EgressPolicy, ServiceEgress
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    PublishedAddress,
    Route,
    RoutingTable,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.model.ids import Address, ServiceId
from swarmlet.model.task_addresses import task_ipv6
from tests.dataplane.dns.test_answers import TASKS
from tests.dataplane.protocol.test_directory import DB, WEB
from tests.network.network_builders import until

HOME = "127.0.0.1"
HERE = ServiceDirectory((WEB, DB), {HOME: WEB.id})
"""A directory in which queries from loopback come from a task of `shop.web`."""


class Elsewhere(asyncio.DatagramProtocol):
    """A fake upstream DNS server that resolves every name, or stays silent."""

    def __init__(self) -> None:
        self.asked = 0
        self.is_silent = False
        self.unanswered: list[tuple[bytes, tuple[str, int]]] = []
        self.code = RCODE.NOERROR
        self.ids: set[bytes] = set()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, source: tuple[str, int]) -> None:
        self.asked += 1
        self.ids.add(data[:2])
        if not self.is_silent:
            self.transport.sendto(answered(data, self.code), source)
        else:
            self.unanswered.append((data, source))


def answered(query: bytes, code: int = RCODE.NOERROR) -> bytes:
    reply = DNSRecord.parse(query).reply()
    reply.header.rcode = code
    count = 0 if code else 100 if reply.q.qname == "many.example.org" else 1
    reply.add_answer(*(RR(reply.q.qname, rdata=A(f"192.0.2.{1 + number}"), ttl=60) for number in range(count)))
    return bytes(reply.pack())


class Bench:
    def __init__(
        self,
        names: DnsServer,
        known: DiscoveryState,
        elsewhere: Elsewhere,
        port: int,
        table: RoutingTable,
        woken: list[str],
    ) -> None:
        self.names, self.known, self.elsewhere, self.port = names, known, elsewhere, port
        self._table = table
        self.woken = woken

    def route_db(self, route: Route) -> None:
        self._table.apply_update(
            RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, {PublishedAddress(DB.address, ANY_PORT): route})
        )
        self.known.notify_change()

    async def ask(self, name: str, source: str = HOME) -> DNSRecord:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.bind((source, 0))
            loop = asyncio.get_running_loop()
            await loop.sock_connect(client, (HOME, self.port))
            await loop.sock_sendall(client, bytes(DNSRecord.question(name).pack()))
            async with asyncio.timeout(10):
                return DNSRecord.parse(await loop.sock_recv(client, 4096))


@asynccontextmanager
async def a_bench(tmp_path: Path, directory: ServiceDirectory = HERE) -> AsyncIterator[Bench]:
    loop = asyncio.get_running_loop()
    elsewhere, port, listens = Elsewhere(), a_free_port(), a_free_port()
    transport, _ = await loop.create_datagram_endpoint(lambda: elsewhere, local_addr=(HOME, port))

    async def by_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        (length,) = LENGTH.unpack(await reader.readexactly(2))
        found = answered(await reader.readexactly(length))
        writer.write(LENGTH.pack(len(found)) + found)
        writer.close()

    streams = await asyncio.start_server(by_stream, HOME, port)
    config = tmp_path / "resolv.conf"
    config.write_text(f"# ours\nsearch example.org\nnameserver {HOME}\n")
    known = DiscoveryState(table := RoutingTable())
    known.set_directory(directory)
    woken: list[str] = []
    names = DnsServer(known, UpstreamResolver(config, port), woken.append)
    names.open(HOME, listens)
    try:
        yield Bench(names, known, elsewhere, listens, table, woken)
    finally:
        await names.close()
        transport.close()
        streams.close()
        await asyncio.sleep(0)


async def test_services_resolve_locally_and_other_names_are_forwarded(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        assert str((await bench.ask("db")).rr[0].rdata) == DB.address
        assert bench.elsewhere.asked == 0

        assert str((await bench.ask("example.org")).rr[0].rdata) == "192.0.2.1"
        await asyncio.gather(*(bench.ask("example.org") for _ in range(20)))
        assert bench.elsewhere.asked == 1, "one answer serves all who ask the same at once"


async def test_per_service_dns_servers_replace_those_of_the_node(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        await bench.ask("example.org")
        (tmp_path / "resolv.conf").write_text("")
        bench.known.egress = EgressPolicy(services={WEB.id: ServiceEgress(name_servers=(HOME,))})

        assert str((await bench.ask("db")).rr[0].rdata) == DB.address
        assert str((await bench.ask("example.org")).rr[0].rdata) == "192.0.2.1"
        assert bench.elsewhere.asked == 2, "what one server said is not taken for another one's answer"


def test_per_service_dns_addresses_are_translated_to_the_view_of_the_task() -> None:
    known, stranger = DiscoveryState(RoutingTable()), DB._replace(networks={"elsewhere": ()})
    written = ("172.20.0.2", "127.0.0.1", "127.0.0.11", "192.0.2.53")
    known.egress = EgressPolicy(services={WEB.id: ServiceEgress((), {"172.20.0.2": DB.address}, written)})

    known.set_directory(ServiceDirectory((WEB, DB)))
    assert known.name_servers(WEB, "10.210.7.2") == [DB.address, "10.210.7.2", "192.0.2.53"]

    known.set_directory(ServiceDirectory((WEB, stranger)))
    assert known.name_servers(WEB, "10.210.7.2") == ["10.210.7.2", "192.0.2.53"]

    known.egress = EgressPolicy(services={WEB.id: ServiceEgress(name_servers=(task_ipv6(DB.address),))})
    assert known.name_servers(WEB, "10.210.7.2") == [], "the IPv6 form of an address is no way around the policy"

    known.egress = EgressPolicy(services={WEB.id: ServiceEgress(name_servers=("0.0.0.0", "::", "::1%1"))})
    assert set(known.name_servers(WEB, "10.210.7.2")) == {"10.210.7.2"}


async def test_query_from_a_new_task_waits_until_the_task_is_registered(tmp_path: Path) -> None:
    async with a_bench(tmp_path, ServiceDirectory((WEB, DB))) as bench:
        asking = asyncio.create_task(bench.ask("db"))
        await asyncio.sleep(0.05)
        assert not asking.done()

        bench.known.set_directory(HERE)

        assert str((await asking).rr[0].rdata) == DB.address


async def test_external_names_resolve_with_an_empty_service_directory(tmp_path: Path) -> None:
    async with a_bench(tmp_path, ServiceDirectory(())) as bench:
        assert str((await bench.ask("example.org")).rr[0].rdata) == "192.0.2.1"


async def test_unknown_clients_get_no_response(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_server, "NEW_TASK_WAIT_S", 0.05)
    async with a_bench(tmp_path, ServiceDirectory((WEB, DB))) as bench:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await bench.ask("example.org")
        await until(lambda: bench.names.refused == 1)
        assert bench.elsewhere.asked == 0


async def test_directory_update_takes_effect_immediately(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        assert (await bench.ask("db")).rr
        bench.known.set_directory(ServiceDirectory((WEB,), {HOME: WEB.id}))

        assert str((await bench.ask("db")).rr[0].rdata) == "192.0.2.1", "it is a name like any other now"


async def test_upstream_timeout_returns_servfail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "QUERY_TIMEOUT_S", 1.0)
    async with a_bench(tmp_path) as bench:
        bench.elsewhere.is_silent = True
        assert (await bench.ask("example.org")).header.rcode == RCODE.SERVFAIL
        assert bench.elsewhere.asked == upstream.UDP_ATTEMPTS


async def test_late_upstream_response_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "QUERY_TIMEOUT_S", 0.5)
    async with a_bench(tmp_path) as bench:
        bench.elsewhere.is_silent = True
        asking = asyncio.create_task(bench.ask("example.org"))
        await until(lambda: bench.elsewhere.asked == 2)

        query, source = bench.elsewhere.unanswered[0]
        bench.elsewhere.transport.sendto(answered(query), source)

        assert (await asking).rr


async def test_silent_upstream_is_tried_last(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        at = "127.0.0.2", bench.elsewhere.transport.get_extra_info("sockname")[1]
        transport, dead = await asyncio.get_running_loop().create_datagram_endpoint(Elsewhere, local_addr=at)
        dead.is_silent = True
        (tmp_path / "resolv.conf").write_text(f"nameserver {at[0]}\nnameserver {HOME}\n")
        with closing(transport):
            assert (await bench.ask("one.example.org")).rr
            assert (await bench.ask("two.example.org")).rr

        assert {str(DNSRecord.parse(query).q.qname) for query, _ in dead.unanswered} == {"one.example.org."}


async def test_failing_upstream_is_skipped_and_failures_are_not_cached(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        bench.elsewhere.code = RCODE.REFUSED
        assert (await bench.ask("example.org")).header.rcode == RCODE.REFUSED

        at = "127.0.0.2", bench.elsewhere.transport.get_extra_info("sockname")[1]
        second, _ = await asyncio.get_running_loop().create_datagram_endpoint(Elsewhere, local_addr=at)
        (tmp_path / "resolv.conf").write_text(f"nameserver {HOME}\nnameserver {at[0]}\n")

        assert (await bench.ask("example.org")).rr
        second.close()


async def test_upstream_ids_are_replaced_and_pending_queries_are_limited_per_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_server, "PENDING_PER_TASK_MAX", 5)
    async with a_bench(tmp_path, ServiceDirectory((WEB, DB), {HOME: WEB.id, "127.0.0.2": DB.id})) as bench:
        bench.elsewhere.is_silent = True
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as greedy:
            for number in range(8):
                greedy.sendto(b"id" + DNSRecord.question(f"{number}.example.org").pack()[2:], (HOME, bench.port))
        await until(lambda: bench.names.refused == 3 and len(bench.elsewhere.ids) > 1)
        bench.elsewhere.is_silent = False

        assert (await bench.ask("example.org", "127.0.0.2")).rr


async def test_each_lookup_wakes_a_service_scaled_to_zero(tmp_path: Path) -> None:
    asleep = Route(DB.id, (), scales_to_zero=True)
    async with a_bench(tmp_path) as bench:
        for route, woken in (asleep._replace(endpoints=TASKS), 0), (asleep, 2):
            bench.route_db(route)
            for _ in range(2):
                assert str((await bench.ask("db")).rr[0].rdata) == DB.address
            assert bench.woken == [DB.id] * woken


async def test_tasks_lookup_waits_for_the_woken_task(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        bench.route_db(Route(DB.id, (), scales_to_zero=True))
        asking = asyncio.create_task(bench.ask("tasks.db"))
        await until(lambda: bool(bench.woken))

        bench.route_db(Route(DB.id, TASKS[:1], scales_to_zero=True))

        assert str((await asking).rr[0].rdata) == TASKS[0].own_address


@pytest.mark.skipif(not shutil.which("dig"), reason="dig is missing: apt-get install bind9-dnsutils")
@pytest.mark.parametrize("name", ["many.example.org", "tasks.db"])
async def test_dig_gets_truncated_udp_responses_and_full_tcp_responses(tmp_path: Path, name: str) -> None:
    async with a_bench(tmp_path) as bench, asyncio.TaskGroup() as streams:

        async def dig(*options: str) -> str:
            arguments = "dig", f"@{HOME}", "-p", str(bench.port), name, *options
            process = await asyncio.create_subprocess_exec(*arguments, stdout=asyncio.subprocess.PIPE)
            printed = (await process.communicate())[0].decode()
            assert "NOERROR" in printed and "warning" not in printed.lower(), printed
            return printed

        many = (TASKS[0]._replace(task=f"t{number}", own_address=f"10.210.1.{number}") for number in range(100))
        bench.route_db(Route(DB.id, tuple(many)))
        listener = open_listener(Address(HOME, bench.port))
        with closing(
            Acceptor(listener, lambda client, _: streams.create_task(bench.names.serve_tcp(client, WEB, HOME)))
        ):
            for option, most in ("+noedns", 512), ("+bufsize=1232", 1232):
                output = await dig(option, "+ignore")
                assert " tc " in output and int(output.split()[-1]) <= most
                assert ("EDNS: version: 0" in output) == (option != "+noedns")
            assert "ANSWER: 100," in await dig("+bufsize=4096", "+ignore")
            assert "ANSWER: 100," in await dig("+noedns")


async def test_queries_are_answered_over_tcp(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        ours, theirs = socket.socketpair()
        serving = asyncio.create_task(bench.names.serve_tcp(theirs, WEB, HOME))
        reader, writer = await asyncio.open_connection(sock=ours)
        for name, address in (("example.org", "192.0.2.1"), ("db", DB.address)):
            question = bytes(DNSRecord.question(name).pack())
            writer.write(LENGTH.pack(len(question)) + question)
            (length,) = LENGTH.unpack(await reader.readexactly(2))
            assert str(DNSRecord.parse(await reader.readexactly(length)).rr[0].rdata) == address
        writer.close()
        await serving


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_client_that_reads_no_answers_loses_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ended: bool
) -> None:
    monkeypatch.setattr(name_server, "STREAM_IDLE_S", 0.1)
    ours, theirs = socket.socketpair()
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    question = bytes(DNSRecord.question("db").pack())
    async with a_bench(tmp_path) as bench:
        with ours:
            ours.sendall((LENGTH.pack(len(question)) + question) * 1000)
            if has_ended:
                ours.shutdown(socket.SHUT_WR)

            await bench.names.serve_tcp(theirs, WEB, HOME)

            await until(lambda: theirs.fileno() < 0)


async def test_tcp_connections_are_limited_per_task(tmp_path: Path) -> None:
    async with a_bench(tmp_path) as bench:
        pairs = [socket.socketpair() for _ in range(CONNECTIONS_PER_TASK_MAX)]
        held = [asyncio.create_task(bench.names.serve_tcp(theirs, WEB, HOME)) for _, theirs in pairs]
        question = bytes(DNSRecord.question("db").pack())

        async def is_answered(source: str) -> bool:
            ours, theirs = socket.socketpair()
            serving = asyncio.create_task(bench.names.serve_tcp(theirs, WEB, source))
            reader, writer = await asyncio.open_connection(sock=ours)
            writer.write(LENGTH.pack(len(question)) + question)
            try:
                return bool(await reader.read(1))
            except ConnectionError:
                return False
            finally:
                writer.close()
                await serving

        assert not await is_answered(HOME)
        assert await is_answered("10.88.0.7")

        for ours, _ in pairs:
            ours.close()
        await asyncio.gather(*held)
        assert await is_answered(HOME)


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("nameserver 10.0.0.1\nnameserver  fe80::1 # second\n", ["10.0.0.1", "fe80::1"]),
        ("; nameserver 10.0.0.1\n#nameserver 10.0.0.2\noptions ndots:2\nnameserver\nnameserver here\n", []),
    ],
)
def test_nameservers_are_parsed_from_resolv_conf(text: str, servers: list[str]) -> None:
    assert parse_resolv_conf(text) == servers


@pytest.mark.parametrize("greedy_clients", [{"127.0.0.2": WEB.id, "127.0.0.3": WEB.id}, {}])
async def test_one_stack_or_unknown_clients_cannot_take_all_pending_queries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, greedy_clients: dict[str, ServiceId]
) -> None:
    monkeypatch.setattr(name_server, "WAITING_MAX", 8)
    bank = DB._replace(id=ServiceId("bank.db"))
    async with a_bench(tmp_path, ServiceDirectory((WEB, bank), {HOME: bank.id, **greedy_clients})) as bench:
        bench.elsewhere.is_silent = True
        for number in range(10):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as greedy:
                greedy.bind((f"127.0.0.{2 + number % 2}", 0))
                greedy.sendto(DNSRecord.question(f"{number}.example.org").pack(), (HOME, bench.port))
        await until(lambda: bench.names.refused >= 2 and (bench.elsewhere.asked >= 7 or not greedy_clients))
        bench.elsewhere.is_silent = False

        assert (await bench.ask("example.org")).rr


async def test_each_refused_lookup_of_an_isolated_service_is_counted_and_outlasts_its_task(tmp_path: Path) -> None:
    services = WEB._replace(isolated=True), DB
    async with a_bench(tmp_path, ServiceDirectory(services, {HOME: WEB.id})) as bench:
        for name in ("db", "example.org", "example.org"):
            await bench.ask(name)
        bench.known.set_directory(ServiceDirectory(services))

        assert bench.known.notes.count_blocked("shop") == {WEB.id: {"example.org": 2}}
        assert bench.known.notes.count_blocked("blog") == {}
