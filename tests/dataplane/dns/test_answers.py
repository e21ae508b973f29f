"""Tests for the DNS server's responses, parsed from the wire format."""

from ipaddress import IPv4Network

import pytest
from dnslib import EDNS0, QTYPE, RCODE, RR, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.dataplane.dns.resolver import TTL_S, QueryAction, resolve_query, truncate_for_udp
from swarmlet.dataplane.protocol.directory import ServiceDirectory
from swarmlet.dataplane.protocol.table import ANY_PORT, PublishedAddress, Route, RoutedEndpoint
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from tests.dataplane.protocol.test_directory import DB, DIRECTORY, WEB

TASKS = tuple(
    RoutedEndpoint(NodeId("n"), TaskId(f"t{slot}"), ANY_PORT, None, own_address=address, slot=slot)
    for slot, address in enumerate(("10.210.1.2", "10.210.2.2", ""), 1)
)
ROUTES = {PublishedAddress(DB.address, ANY_PORT): Route(DB.id, TASKS)}


def resolved(name: str, kind: str = "A") -> DNSRecord:
    found = resolve_query(DNSRecord.question(name, kind).pack(), WEB, DIRECTORY, ROUTES)
    assert isinstance(found, bytes)
    return DNSRecord.parse(found)


def test_service_name_resolves_to_its_service_ip() -> None:
    reply = resolved("db")

    assert [(str(record.rdata), record.ttl) for record in reply.rr] == [(DB.address, TTL_S)]
    assert reply.header.ra and reply.header.qr
    assert str(reply.q.qname) == "db."


@pytest.mark.parametrize(
    ("name", "addresses"),
    [
        ("tasks.db", ["10.210.1.2", "10.210.2.2"]),
        ("tasks.db.shop.swarmlet.internal", ["10.210.1.2", "10.210.2.2"]),
        ("2.db", ["10.210.2.2"]),
        ("task-2.db.shop.swarmlet.internal", ["10.210.2.2"]),
        ("tasks.shop_db", ["10.210.1.2", "10.210.2.2"]),
        ("shop-db-2", ["10.210.2.2"]),
        ("shop_db_1", ["10.210.1.2"]),
        ("shop-db-2.shop_default", ["10.210.2.2"]),
        ("3.postgres", []),
        ("9.db", []),
        ("tasks.web", []),
    ],
)
def test_task_names_resolve_to_task_addresses(name: str, addresses: list[str]) -> None:
    reply = resolved(name)

    assert reply.header.rcode == RCODE.NOERROR
    assert sorted(str(record.rdata) for record in reply.rr) == addresses


def test_replica_resolves_by_its_lasting_host_name_in_the_clients_stack_first() -> None:
    neighbor = DB._replace(id=ServiceId("blog.db"), address="10.211.0.77")
    own, other = (task._replace(hostname="db-1") for task in TASKS[:2])
    routes = {
        PublishedAddress(DB.address, ANY_PORT): Route(DB.id, (own,)),
        PublishedAddress(neighbor.address, ANY_PORT): Route(neighbor.id, (other,)),
    }

    found = resolve_query(DNSRecord.question("db-1").pack(), WEB, ServiceDirectory([WEB, DB, neighbor]), routes)

    assert [str(record.rdata) for record in DNSRecord.parse(found).rr] == [own.own_address]


@pytest.mark.parametrize("name", ["5f2e90a1c4d7", "shop_db.2.5f2e90a1c4d7", "Rep-2", "rep-2.shop_default"])
def test_task_resolves_by_its_own_names_only_in_its_networks(name: str) -> None:
    stranger = WEB._replace(networks={"elsewhere": ()})
    directory = ServiceDirectory([WEB, DB._replace(hostname="rep-{{.task.slot}}")])
    named = TASKS[1]._replace(task=TaskId("5f2e90a1c4d7"), hostname="rep-2")
    routes = {PublishedAddress(DB.address, ANY_PORT): Route(DB.id, (TASKS[0], named))}

    found = resolve_query(DNSRecord.question(name).pack(), WEB, directory, routes)

    assert [str(record.rdata) for record in DNSRecord.parse(found).rr] == [named.own_address]
    assert resolve_query(DNSRecord.question(name).pack(), stranger, directory, routes) is QueryAction.FORWARD


def test_node_names_resolve_under_the_node_subdomain() -> None:
    """Every task can resolve node names, regardless of its networks."""
    directory = ServiceDirectory([WEB], nodes={"Node1": "192.0.2.1"})
    for name in ("node1.node", "node1.node.swarmlet.internal"):
        found = resolve_query(DNSRecord.question(name).pack(), WEB, directory)
        assert isinstance(found, bytes)
        assert [str(record.rdata) for record in DNSRecord.parse(found).rr] == ["192.0.2.1"]
    assert resolve_query(DNSRecord.question("node1").pack(), WEB, directory) is QueryAction.FORWARD


def test_dns_round_robin_rotates_task_addresses() -> None:
    """Without tasks the service IP is returned, where a client can wait or wake the service."""
    chosen = ServiceDirectory([WEB, DB._replace(has_dns_round_robin=True)])
    first = set()
    for number in range(4):
        question = DNSRecord.question("db")
        question.header.id = number
        found = resolve_query(question.pack(), WEB, chosen, ROUTES)
        assert isinstance(found, bytes)
        records = DNSRecord.parse(found).rr
        assert len(records) == 2
        first.add(str(records[0].rdata))
    assert first == {"10.210.1.2", "10.210.2.2"}

    found = resolve_query(DNSRecord.question("db").pack(), WEB, chosen)
    assert isinstance(found, bytes)
    assert [str(record.rdata) for record in DNSRecord.parse(found).rr] == [DB.address]


def test_unready_tasks_resolve_while_no_task_is_ready() -> None:
    """This lets members of a clustered application find each other before any of them is healthy."""

    def found(name: str, **is_unready: bool) -> list[str]:
        tasks = tuple(task._replace(is_unready=is_unready.get(task.task, True)) for task in TASKS)
        routes = {PublishedAddress(DB.address, ANY_PORT): Route(DB.id, tasks)}
        reply = resolve_query(DNSRecord.question(name).pack(), WEB, DIRECTORY, routes)
        assert isinstance(reply, bytes)
        return sorted(str(record.rdata) for record in DNSRecord.parse(reply).rr)

    assert found("tasks.db") == ["10.210.1.2", "10.210.2.2"]
    assert found("tasks.db", t2=False) == ["10.210.2.2"]
    assert found("1.db", t2=False) == ["10.210.1.2"]


def test_single_task_resolves_its_service_to_its_own_address() -> None:
    """A program may be configured to listen on its service's name, so the address must be bindable."""

    def found(is_single: bool) -> str:
        service = DB._replace(is_single=is_single)
        reply = resolve_query(
            DNSRecord.question("db").pack(), service, ServiceDirectory([service]), ROUTES, "10.210.1.2"
        )
        assert isinstance(reply, bytes)
        return str(DNSRecord.parse(reply).rr[0].rdata)

    assert (found(True), found(False)) == ("10.210.1.2", DB.address)


def test_one_off_command_resolves_its_service_to_the_replica() -> None:
    service = DB._replace(is_single=True)
    directory = ServiceDirectory([service], one_off_ips=["10.210.1.9"])

    reply = resolve_query(DNSRecord.question("db").pack(), service, directory, ROUTES, "10.210.1.9")

    assert isinstance(reply, bytes)
    assert str(DNSRecord.parse(reply).rr[0].rdata) == DB.address


def test_srv_records_list_task_ports() -> None:
    found = [str(record.rdata) for record in resolved("db", "SRV").rr]
    assert found == ["0 1 5432 1.db.shop.swarmlet.internal.", "0 1 5432 2.db.shop.swarmlet.internal."]
    assert str(resolved(found[1].split()[-1]).rr[0].rdata) == "10.210.2.2"


@pytest.mark.parametrize(
    ("name", "port"), [("_sql._tcp.db", 5432), ("_9100._tcp.db.shop", 9100), ("_sql._udp.db", 0), ("_80._tcp.db", 0)]
)
def test_srv_lookup_selects_a_port_by_name_or_number(name: str, port: int) -> None:
    directory = ServiceDirectory([WEB, DB._replace(ports=(5432, 9100), port_names={"_sql._tcp": 5432})])

    found = resolve_query(DNSRecord.question(name, "SRV").pack(), WEB, directory, ROUTES)

    if port:
        assert [record.rdata.port for record in DNSRecord.parse(found).rr] == [port, port]
    else:
        assert found is QueryAction.FORWARD


def test_unparsable_long_response_is_truncated_to_the_question() -> None:
    question = DNSRecord.question("example.org")
    cut = DNSRecord.parse(truncate_for_udp(b"\xff" * 600, question.pack()))
    assert cut.header.tc and cut.q == question.q


def test_truncation_drops_the_authority_section() -> None:
    """Some upstream servers send oversized responses although the client did not allow them."""
    question = DNSRecord.question("nobody.example.org")
    reply = question.reply()
    reply.header.rcode = RCODE.NXDOMAIN
    reply.add_auth(*RR.fromZone("example.org 60 IN TXT " + " ".join(f'"{"x" * 200}"' for _ in range(4))))

    cut = DNSRecord.parse(truncate_for_udp(reply.pack(), question.pack()))

    assert cut.header.tc and cut.header.rcode == RCODE.NXDOMAIN and not cut.auth


def test_truncation_respects_the_edns_size_of_the_client() -> None:
    question, long = DNSRecord.question("db"), bytes(2_000)
    assert DNSRecord.parse(truncate_for_udp(long, question.pack())).header.tc
    question.add_ar(EDNS0(udp_len=4096))
    assert truncate_for_udp(long, question.pack()) == long


@pytest.mark.parametrize("kind", ["AAAA", "MX", "TXT", "HTTPS"])
def test_unsupported_record_type_returns_noerror_without_records(kind: str) -> None:
    reply = resolved("db", kind)

    assert reply.header.rcode == RCODE.NOERROR
    assert not reply.rr


def test_cluster_domain_queries_are_not_forwarded() -> None:
    assert resolved("nobody.shop.swarmlet.internal").header.rcode == RCODE.NXDOMAIN
    for name in ("example.org", "nobody", "notswarmlet.internal"):
        assert resolve_query(DNSRecord.question(name).pack(), WEB, DIRECTORY) is QueryAction.FORWARD


def test_isolated_service_cannot_resolve_external_names() -> None:
    question = DNSRecord.question("secret.example.org")
    found = resolve_query(question.pack(), WEB._replace(isolated=True), DIRECTORY)
    assert isinstance(found, bytes)
    assert DNSRecord.parse(found).header.rcode == RCODE.REFUSED


def test_ptr_lookup_resolves_only_reachable_services() -> None:
    reply = resolved("6.0.211.10.in-addr.arpa", "PTR")
    assert str(reply.rr[0].rdata) == "db.shop.swarmlet.internal."

    assert (
        resolve_query(DNSRecord.question("8.0.211.10.in-addr.arpa", "PTR").pack(), WEB, DIRECTORY)
        is QueryAction.FORWARD
    )


@pytest.mark.parametrize(
    ("reverse", "name"),
    [
        ("2.1.210.10", "task-1.db.shop.swarmlet.internal."),
        ("2.2.210.10", "task-2.db.shop.swarmlet.internal."),
        ("1.1.210.10", None),
        ("8.0.211.10", None),
    ],
)
def test_ptr_queries_for_cluster_ranges_are_not_forwarded(reverse: str, name: str | None) -> None:
    """Databases do a blocking reverse lookup for each client. MariaDB rejects a name that starts like an address."""
    directory = ServiceDirectory((WEB, DB), ranges=(IPv4Network("10.210.0.0/16"), IPv4Network("10.211.0.0/16")))
    question = DNSRecord.question(f"{reverse}.in-addr.arpa", "PTR").pack()

    found = resolve_query(question, WEB, directory, ROUTES)

    assert isinstance(found, bytes)
    reply = DNSRecord.parse(found)
    assert [str(record.rdata) for record in reply.rr] == ([name] if name else [])
    assert reply.header.rcode == (RCODE.NOERROR if name else RCODE.NXDOMAIN)
    for elsewhere in ("1.2.0.192.in-addr.arpa", "1.0.10.in-addr.arpa"):
        assert resolve_query(DNSRecord.question(elsewhere, "PTR").pack(), WEB, directory, ROUTES) is QueryAction.FORWARD


@pytest.mark.parametrize(("labels", "records"), [(200, 0), (100, 200)])
def test_query_with_an_overlong_name_or_too_many_records_is_ignored(labels: int, records: int) -> None:
    question = b"\1a" * labels + b"\10swarmlet\10internal\0\0\1\0\1"
    beside = bytes.fromhex("c00c 0001 0001 00000000 0004 00000000") * records
    head = bytes.fromhex("0001 0100 0001 0000 0000") + records.to_bytes(2)

    assert resolve_query(head + question + beside, WEB, DIRECTORY) is QueryAction.IGNORE


@given(st.binary(max_size=80))
def test_malformed_queries_and_responses_are_ignored(noise: bytes) -> None:
    """Responses are ignored too, or two servers could answer each other forever."""
    found = resolve_query(noise, WEB, DIRECTORY)
    assert isinstance(found, bytes | QueryAction)

    reply = DNSRecord.question("db").reply().pack()
    assert resolve_query(reply, WEB, DIRECTORY) is QueryAction.IGNORE


def test_response_echoes_the_query_id_and_question() -> None:
    question = DNSRecord.question("DB.shop", QTYPE[1])
    found = resolve_query(question.pack(), WEB, DIRECTORY)
    assert isinstance(found, bytes)
    assert found[:2] == question.pack()[:2]
    assert str(DNSRecord.parse(found).q.qname) == "DB.shop."
