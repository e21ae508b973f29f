"""Questions to the cluster's name server, as bytes, and their answers (RFC 1035). Pure.

Rules:
- A service's name stands for its virtual address, `tasks.NAME` for the own addresses of its tasks, `SLOT.NAME` for one.
- Where a service is to be known by its tasks (`endpoint_mode: dnsrr`), its name stands for theirs as long as there are
  any that serve: at its own one a client waits, or wakes it. Which comes first changes, since most clients take that.
- While no task of a service serves, `tasks.NAME` stands for all that run: members of a cluster look for each other so.
- A task that asks for its own service, and is its only one, gets its own address: programs listen at their names.
- `_PORT._PROTOCOL.NAME` has the SRV records of one port, by its name or its number (RFC 2782).
- Where there is no record of the kind that is asked for the answer is empty, not "no such name", after which resolvers
  would forget the address as well (RFC 2308, section 2.2).
- Below `DOMAIN`, and about the cluster's own addresses, nobody else is asked. All other names that mean no service are
  somebody else's: they are forwarded.
- Answers are believed for `TTL_S`: a virtual address stays for a service's life, but a service may go. Tasks go sooner.
"""

import struct
from collections.abc import Iterable, Iterator
from enum import Enum

from dnslib import AAAA, EDNS0, PTR, QTYPE, RCODE, RR, SRV, A, DNSError, DNSHeader, DNSLabel, DNSRecord

from swarmlet.network.dns.outline import outline_of
from swarmlet.network.protocol.directory import ALL_TASKS, DOMAIN, Directory, NamedService
from swarmlet.network.protocol.table import ANY_PORT, TCP, UDP, PublishedAddress, RoutedEndpoint, RoutesByPort

TTL_S, TASK_TTL_S = 5, 1
DATAGRAM_BYTES = 512
"""What all clients take."""
QUESTION_BYTES_MAX = 4_096
NAME_BYTES_MAX, LABEL_BYTES_MAX = 255, 63
BESIDE_MAX = 4
"""Records beside a question, such as EDNS and a signature."""
HEAD, IS_REPLY, IS_TRUNCATED = struct.Struct("!2x5H"), 0x8000, 0x0200
NO_ROUTES: RoutesByPort = {}
REVERSE = ".in-addr.arpa"


class Elsewhere(Enum):
    FORWARD = "forward"
    """The host's own name servers are to say."""
    IGNORE = "ignore"
    """It is no question at all."""


def answer(
    query: bytes, client: NamedService | None, directory: Directory, routes: RoutesByPort = NO_ROUTES, at: str = ""
) -> bytes | Elsewhere:
    """`client`: who asks, and `at` which address; None for the node itself. `routes`: where tasks are."""
    if not _is_one_question(query):
        return Elsewhere.IGNORE
    try:
        asked = DNSRecord.parse(query)
    except DNSError:
        return Elsewhere.IGNORE
    name = str(asked.q.qname).lower().rstrip(".")
    if name.endswith(REVERSE):
        return _whose(asked, ".".join(reversed(name.removesuffix(REVERSE).split("."))), client, directory, routes)
    service = directory.find(name, client)
    if service is not None:
        if at and client is not None and service.id == client.id and service.is_single:
            return _packed(asked, [_address(asked.q.qname, at, TASK_TTL_S)])
        is_of_tasks = service.has_dns_round_robin or asked.q.qtype == QTYPE.SRV
        tasks = _serving(_tasks(service, routes)) if is_of_tasks else []
        if service.has_dns_round_robin and tasks:
            return _packed(asked, [*_own_addresses(asked, tasks), *_places(asked, service, tasks)])
        return _packed(asked, [_address(asked.q.qname, service.address, TTL_S), *_places(asked, service, tasks)])
    which, service = _below_service(name, client, directory)
    if service is not None and (port := _port(which, service)):
        tasks = _tasks(service, routes)
        return _packed(asked, _places(asked, service._replace(ports=(port,)), _serving(tasks) or tasks))
    if service is not None:
        tasks = [each for each in _tasks(service, routes) if which in (ALL_TASKS, str(each.slot))]
        tasks = _serving(tasks) or tasks
        return _packed(asked, [*_own_addresses(asked, tasks), *_places(asked, service, tasks)])
    if node := directory.node(name):
        return _packed(asked, [_address(asked.q.qname, node, TTL_S)])
    return failed(asked, RCODE.NXDOMAIN) if f".{name}".endswith(f".{DOMAIN}") else _elsewhere(asked, client)


def _is_one_question(query: bytes) -> bool:
    """Before dnslib reads it, which takes seconds for hundreds of names that point to a long one."""
    if not HEAD.size < len(query) <= QUESTION_BYTES_MAX:
        return False
    flags, questions, *records = HEAD.unpack_from(query)
    name, at = query[HEAD.size : HEAD.size + NAME_BYTES_MAX], 0
    while at < len(name) and 0 < name[at] <= LABEL_BYTES_MAX:
        at += 1 + name[at]
    return not flags & IS_REPLY and questions == 1 and sum(records) <= BESIDE_MAX and name[at : at + 1] == b"\0"


def subject(query: bytes, client: NamedService, directory: Directory) -> tuple[NamedService | None, bool]:
    """The service that a question is about, and whether the answer lists its tasks. `answer` has read the question."""
    asked = DNSRecord.parse(query).q
    name = str(asked.qname).lower().rstrip(".")
    if (service := directory.find(name, client)) is not None:
        return service, asked.qtype == QTYPE.SRV
    return _below_service(name, client, directory)[1], True


def _below_service(name: str, client: NamedService | None, directory: Directory) -> tuple[str, NamedService | None]:
    """Splits the name of a service's tasks, slot or port. No service: it is none of these."""
    *labels, of = name.split(".", 2 if name.startswith("_") else 1)
    which, service = ".".join(labels), directory.find(of, client)
    return which, service if service and (which == ALL_TASKS or which.isdecimal() or _port(which, service)) else None


def _port(labels: str, service: NamedService) -> int | None:
    """The one that `_http._tcp` or `_80._tcp` means."""
    numbered = {f"_{port}._{protocol}": port for port in service.ports for protocol in (TCP, UDP)}
    return service.port_names.get(labels) or numbered.get(labels)


def _whose(
    asked: DNSRecord, address: str, client: NamedService | None, directory: Directory, routes: RoutesByPort
) -> bytes | Elsewhere:
    """A service's, or one task's: databases ask so for the names of their clients."""
    service, task = directory.at(address), ""
    for published, route in routes.items() if service is None else ():
        slot = next((each.slot for each in route.endpoints if each.own_address == address), 0)
        if slot and published.port == ANY_PORT:
            service, task = directory.at(published.host_address), f"{slot}."
            break
    if service is not None and directory.may_reach(client, service):
        name = f"{task}{_whole_name(service)}"
        return _packed(asked, [RR(asked.q.qname, QTYPE.PTR, rdata=PTR(name), ttl=TASK_TTL_S if task else TTL_S)])
    return failed(asked, RCODE.NXDOMAIN) if directory.has(address) else _elsewhere(asked, client)


def _elsewhere(asked: DNSRecord, client: NamedService | None) -> bytes | Elsewhere:
    """Who can't connect to the outside gets no word out by its questions, either."""
    return failed(asked, RCODE.REFUSED) if client is not None and client.isolated else Elsewhere.FORWARD


def _tasks(service: NamedService, routes: RoutesByPort) -> list[RoutedEndpoint]:
    """Those that have addresses of their own."""
    route = routes.get(PublishedAddress(service.address, ANY_PORT))
    return list({each.task: each for each in route.endpoints if each.own_address}.values()) if route else []


def _serving(tasks: Iterable[RoutedEndpoint]) -> list[RoutedEndpoint]:
    return [each for each in tasks if not each.is_unready]


def _own_addresses(asked: DNSRecord, tasks: Iterable[RoutedEndpoint]) -> list[RR]:
    """Each time another one first: clients choose their questions' numbers by chance."""
    addresses = list(dict.fromkeys(each.own_address for each in tasks))
    first = asked.header.id % len(addresses) if addresses else 0
    return [_address(asked.q.qname, each, TASK_TTL_S) for each in addresses[first:] + addresses[:first]]


def _places(asked: DNSRecord, service: NamedService, tasks: Iterable[RoutedEndpoint]) -> Iterator[RR]:
    """Each port of each task (RFC 2782)."""
    for each in tasks:
        task = f"{each.slot}.{_whole_name(service)}"
        for port in service.ports:
            yield RR(asked.q.qname, QTYPE.SRV, rdata=SRV(port=port, target=task), ttl=TASK_TTL_S)


def _address(name: DNSLabel, address: str, ttl_s: int) -> RR:
    if ":" in address:
        return RR(name, QTYPE.AAAA, rdata=AAAA(address), ttl=ttl_s)
    return RR(name, QTYPE.A, rdata=A(address), ttl=ttl_s)


def _whole_name(service: NamedService) -> str:
    stack, name = service.names
    return f"{name}.{stack}.{DOMAIN}"


def fitting(reply: bytes, query: bytes) -> bytes:
    """What a datagram may have of it (RFC 6891). For the rest the client has to ask by a stream; some never do."""
    if len(reply) <= DATAGRAM_BYTES:
        return reply
    asked = DNSRecord.parse(query)
    most = max([DATAGRAM_BYTES, *(each.edns_len for each in asked.ar if each.rtype == QTYPE.OPT)])
    if len(reply) <= most:
        return reply
    empty = _reply(asked)
    empty.header.tc = 1
    option = DNSRecord(ar=empty.ar).pack()[HEAD.size :]
    outline = outline_of(reply)
    ends = [end for end in outline.ends if end + len(option) <= most] if outline else []
    if not ends:
        return bytes(empty.pack())
    # Names point backwards only, so the records that stay are whole.
    flags, questions, *_ = HEAD.unpack_from(reply)
    head = reply[:2] + HEAD.pack(flags | IS_TRUNCATED, questions, len(ends) - 1, 0, len(empty.ar))[2:]
    return head + reply[HEAD.size : ends[-1]] + bytes(option)


def failed(asked: DNSRecord, code: int) -> bytes:
    reply = _reply(asked)
    reply.header.rcode = code
    return bytes(reply.pack())


def _packed(asked: DNSRecord, records: Iterable[RR]) -> bytes:
    """With those that were asked for."""
    reply = _reply(asked)
    reply.add_answer(*(each for each in records if each.rtype == asked.q.qtype))
    return bytes(reply.pack())


def _reply(asked: DNSRecord) -> DNSRecord:
    header = DNSHeader(id=asked.header.id, qr=1, aa=1, ra=1, rd=asked.header.rd)
    return DNSRecord(header, q=asked.q, ar=_edns(asked))


def _edns(asked: DNSRecord) -> list[RR]:
    """The answer to a question with an OPT record has one, also when it is truncated (RFC 6891, section 7)."""
    return [EDNS0(udp_len=QUESTION_BYTES_MAX)] if any(each.rtype == QTYPE.OPT for each in asked.ar) else []
