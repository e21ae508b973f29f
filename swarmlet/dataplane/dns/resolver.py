"""Resolution of DNS queries for cluster names, in wire format (RFC 1035). No I/O.

- A service name resolves to its service IP, `tasks.NAME` to all task IPs, and `SLOT.NAME` or a task's own name to
  that task's IP.
- With `endpoint_mode: dnsrr`, the name resolves to the IPs of ready tasks. Without any, it resolves to the service IP,
  where a client waits or wakes the service. The order rotates, since most clients use the first address.
- While no task is ready, `tasks.NAME` returns all running tasks, so that cluster members can discover each other.
- A service's only task resolves its own service name to its own IP, because programs bind to their names.
- `_PORT._PROTOCOL.NAME` has the SRV records of one port, by name or number (RFC 2782).
- A name without records of the requested type gets an empty answer, because NXDOMAIN would make resolvers drop its
  address too (RFC 2308, section 2.2).
- Queries under `DOMAIN` and reverse lookups of cluster addresses are never forwarded. Other unknown names are.
- Records have a TTL of `TTL_S`, since a service IP is stable but the service may be removed. Task records expire
  sooner.
"""

import struct
from collections.abc import Iterable, Iterator
from enum import Enum

from dnslib import AAAA, EDNS0, PTR, QTYPE, RCODE, RR, SRV, A, DNSError, DNSHeader, DNSLabel, DNSRecord

from swarmlet.dataplane.dns.outline import scan_dns_records
from swarmlet.dataplane.protocol.directory import (
    DOMAIN,
    SLOT_PREFIX,
    ServiceDirectory,
    ServiceEntry,
    list_task_endpoints,
)
from swarmlet.dataplane.protocol.table import ANY_PORT, TCP, UDP, RoutedEndpoint, RoutesByPort

TTL_S = 5
TASK_TTL_S = 1
DATAGRAM_BYTES = 512
"""The UDP response size that all clients accept."""
QUERY_BYTES_MAX = 4_096
NAME_BYTES_MAX = 255
LABEL_BYTES_MAX = 63
EXTRA_RECORDS_MAX = 4
"""Maximum number of extra records in a query, such as EDNS and a signature."""
HEADER = struct.Struct("!2x5H")
"""The message header after its ID: the flags, then the counts of questions, answers, authorities and extra records."""
# Bits of the header's flags.
IS_REPLY = 0x8000
IS_TRUNCATED = 0x0200
NO_ROUTES: RoutesByPort = {}
REVERSE_SUFFIX = ".in-addr.arpa"


class QueryAction(Enum):
    """The action for a query that is not answered locally."""

    FORWARD = "forward"
    """Forward it to the upstream DNS servers."""
    IGNORE = "ignore"
    """Drop it, because it is not a valid query."""


def resolve_query(
    query: bytes,
    client: ServiceEntry | None,
    directory: ServiceDirectory,
    routes: RoutesByPort = NO_ROUTES,
    client_ip: str = "",
) -> bytes | QueryAction:
    """Resolve a DNS query against the service directory, and return the response or another action.

    `client` is the querying task's service, or None for the node itself. `routes` supplies the task IPs.
    """
    if not _is_one_question(query):
        return QueryAction.IGNORE
    try:
        request = DNSRecord.parse(query)
    except DNSError:
        return QueryAction.IGNORE
    name = str(request.q.qname).lower().rstrip(".")
    if name.endswith(REVERSE_SUFFIX):
        octets = name.removesuffix(REVERSE_SUFFIX).split(".")
        return _reverse_lookup(request, ".".join(reversed(octets)), client, directory, routes)

    # A service name, such as `web`.
    service = directory.resolve_service(name, client)
    if service is not None:
        is_own_service = bool(client_ip) and client is not None and service.id == client.id
        if is_own_service and service.is_single and client_ip not in directory.one_off_ips:
            # A service's only task gets its own IP. Programs bind to their own name, which fails for a service IP.
            # A one-off command, such as `psql -h db` in the service `db`, means the replica instead.
            return _pack_response(request, [_address_record(request.q.qname, client_ip, TASK_TTL_S)])
        # Normally the answer is the service IP. Round-robin DNS and SRV queries list the ready tasks instead.
        lists_tasks = service.has_dns_round_robin or request.q.qtype == QTYPE.SRV
        tasks = _ready_endpoints(list_task_endpoints(service, routes)) if lists_tasks else []
        if service.has_dns_round_robin and tasks:
            address_records = _task_address_records(request, tasks)
        else:
            address_records = [_address_record(request.q.qname, service.address, TTL_S)]
        return _pack_response(request, [*address_records, *_srv_records(request, service, tasks)])

    # One port of a service, such as `_http._tcp.web`.
    port, service = _split_port_name(name, client, directory)
    if service is not None:
        tasks = list_task_endpoints(service, routes)
        tasks = _ready_endpoints(tasks) or tasks
        return _pack_response(request, _srv_records(request, service._replace(ports=(port,)), tasks))

    if node := directory.resolve_node_name(name):
        return _pack_response(request, [_address_record(request.q.qname, node, TTL_S)])

    # Tasks, such as `tasks.web` or `2.web`. While no task is ready, unready tasks are returned, so that the members of
    # a clustered application can find each other.
    selector, service = directory.resolve_tasks(name, client, routes)
    if service is not None:
        tasks = list_task_endpoints(service, routes, selector)
        tasks = _ready_endpoints(tasks) or tasks
        return _pack_response(request, [*_task_address_records(request, tasks), *_srv_records(request, service, tasks)])

    if f".{name}".endswith(f".{DOMAIN}"):
        return build_error_response(request, RCODE.NXDOMAIN)
    return _forward_or_refuse(request, client)


def _is_one_question(query: bytes) -> bool:
    """Check a query's shape before dnslib parses it, which takes seconds on crafted compression pointers."""
    if not HEADER.size < len(query) <= QUERY_BYTES_MAX:
        return False
    flags, question_count, *record_counts = HEADER.unpack_from(query)
    # A name is a series of labels, each preceded by its length. It must end in a zero byte, not a pointer.
    name = query[HEADER.size : HEADER.size + NAME_BYTES_MAX]
    offset = 0
    while offset < len(name) and 0 < name[offset] <= LABEL_BYTES_MAX:
        offset += 1 + name[offset]
    is_name_uncompressed = name[offset : offset + 1] == b"\0"
    is_query = not flags & IS_REPLY
    return is_query and question_count == 1 and sum(record_counts) <= EXTRA_RECORDS_MAX and is_name_uncompressed


def find_queried_service(
    query: bytes, client: ServiceEntry, directory: ServiceDirectory
) -> tuple[ServiceEntry | None, bool]:
    """Return the service that a query refers to, and whether the response lists its tasks.

    `resolve_query` must already have validated the query.
    """
    question = DNSRecord.parse(query).q
    name = str(question.qname).lower().rstrip(".")
    if (service := directory.resolve_service(name, client)) is not None:
        return service, question.qtype == QTYPE.SRV
    # The other names, like `_http._tcp.web` and `tasks.web`, are always answered with tasks.
    _, service = _split_port_name(name, client, directory)
    if service is None:
        _, service = directory.resolve_tasks(name, client, NO_ROUTES)
    return service, True


def _split_port_name(
    name: str, client: ServiceEntry | None, directory: ServiceDirectory
) -> tuple[int, ServiceEntry | None]:
    """Split a name such as `_http._tcp.web` or `_80._tcp.web` into port and service, or return (0, None)."""
    *labels, service_name = name.split(".", 2)
    service = directory.resolve_service(service_name, client) if name.startswith("_") else None
    if service is None:
        return 0, None
    # Each port can be named by its number, or by the name that the service gives it.
    port_by_name = {}
    for port in service.ports:
        for protocol in (TCP, UDP):
            port_by_name[f"_{port}._{protocol}"] = port
    port_by_name.update(service.port_names)
    port = port_by_name.get(".".join(labels), 0)
    return port, service if port else None


def _reverse_lookup(
    request: DNSRecord, address: str, client: ServiceEntry | None, directory: ServiceDirectory, routes: RoutesByPort
) -> bytes | QueryAction:
    """Answer a reverse lookup of a service IP or task IP, as databases do for their clients."""
    service = directory.service_by_ip(address)
    slot_prefix = ""
    # If the address is no service IP, look for a task that has it. Its name is `task-SLOT.SERVICE`, because MySQL and
    # MariaDB take `SLOT.SERVICE` for an address, and then warn and ignore the name.
    if service is None:
        for published, route in routes.items():
            slot = next((endpoint.slot for endpoint in route.endpoints if endpoint.own_address == address), 0)
            # Slots start at 1. The `ANY_PORT` route is the one that is keyed by the service IP.
            if slot and published.port == ANY_PORT:
                service = directory.service_by_ip(published.host_address)
                slot_prefix = f"{SLOT_PREFIX}{slot}."
                break

    if service is not None and directory.may_reach(client, service):
        name = f"{slot_prefix}{_fqdn(service)}"
        ttl_s = TASK_TTL_S if slot_prefix else TTL_S
        return _pack_response(request, [RR(request.q.qname, QTYPE.PTR, rdata=PTR(name), ttl=ttl_s)])
    if directory.is_cluster_address(address):
        return build_error_response(request, RCODE.NXDOMAIN)
    return _forward_or_refuse(request, client)


def _forward_or_refuse(request: DNSRecord, client: ServiceEntry | None) -> bytes | QueryAction:
    """Forward a query, or refuse it for an isolated client, which must not leak data through DNS."""
    if client is not None and client.isolated:
        return build_error_response(request, RCODE.REFUSED)
    return QueryAction.FORWARD


def _ready_endpoints(tasks: Iterable[RoutedEndpoint]) -> list[RoutedEndpoint]:
    return [endpoint for endpoint in tasks if not endpoint.is_unready]


def _task_address_records(request: DNSRecord, tasks: Iterable[RoutedEndpoint]) -> list[RR]:
    """Build address records for tasks, rotated by the query ID, which clients choose at random."""
    addresses = list(dict.fromkeys(endpoint.own_address for endpoint in tasks))
    first = request.header.id % len(addresses) if addresses else 0
    return [_address_record(request.q.qname, address, TASK_TTL_S) for address in addresses[first:] + addresses[:first]]


def _srv_records(request: DNSRecord, service: ServiceEntry, tasks: Iterable[RoutedEndpoint]) -> Iterator[RR]:
    """Yield an SRV record for each port of each task (RFC 2782)."""
    for endpoint in tasks:
        task = f"{endpoint.slot}.{_fqdn(service)}"
        for port in service.ports:
            # HAProxy sends nothing to a server of weight 0.
            yield RR(request.q.qname, QTYPE.SRV, rdata=SRV(weight=1, port=port, target=task), ttl=TASK_TTL_S)


def _address_record(name: DNSLabel, address: str, ttl_s: int) -> RR:
    """Build an A or AAAA record, depending on the address family."""
    if ":" in address:
        return RR(name, QTYPE.AAAA, rdata=AAAA(address), ttl=ttl_s)
    return RR(name, QTYPE.A, rdata=A(address), ttl=ttl_s)


def _fqdn(service: ServiceEntry) -> str:
    stack, name = service.names
    return f"{name}.{stack}.{DOMAIN}"


def truncate_for_udp(reply: bytes, query: bytes) -> bytes:
    """Truncate a response to the client's UDP size limit (RFC 6891).

    As many records as possible are kept, because some clients never retry over TCP.
    """
    if len(reply) <= DATAGRAM_BYTES:
        return reply
    request = DNSRecord.parse(query)
    limit_bytes = max([DATAGRAM_BYTES, *(record.edns_len for record in request.ar if record.rtype == QTYPE.OPT)])
    if len(reply) <= limit_bytes:
        return reply

    # Cut after the last answer that leaves room for the OPT record.
    empty_reply = _build_empty_reply(request)
    empty_reply.header.tc = 1
    opt_record = DNSRecord(ar=empty_reply.ar).pack()[HEADER.size :]
    layout = scan_dns_records(reply)
    # `layout.ends` holds the offsets at which the questions and each answer end.
    ends = [end for end in layout.ends if end + len(opt_record) <= limit_bytes] if layout else []
    if not ends:
        return bytes(empty_reply.pack())

    # Rewrite the header's counts, keeping the two-byte ID. Compression pointers only point backwards, so the remaining
    # records stay valid.
    flags, questions, *_ = HEADER.unpack_from(reply)
    answer_count = len(ends) - 1  # the first offset is the end of the questions
    header_without_id = HEADER.pack(flags | IS_TRUNCATED, questions, answer_count, 0, len(empty_reply.ar))[2:]
    header = reply[:2] + header_without_id
    return header + reply[HEADER.size : ends[-1]] + bytes(opt_record)


def build_error_response(query: DNSRecord, code: int) -> bytes:
    """Build an error response with the given RCODE."""
    reply = _build_empty_reply(query)
    reply.header.rcode = code
    return bytes(reply.pack())


def _pack_response(request: DNSRecord, records: Iterable[RR]) -> bytes:
    """Serialize a response with the records of the requested type."""
    reply = _build_empty_reply(request)
    reply.add_answer(*(record for record in records if record.rtype == request.q.qtype))
    return bytes(reply.pack())


def _build_empty_reply(request: DNSRecord) -> DNSRecord:
    """Build an authoritative response that repeats the question and has no answers yet."""
    header = DNSHeader(id=request.header.id, qr=1, aa=1, ra=1, rd=request.header.rd)
    return DNSRecord(header, q=request.q, ar=_build_opt_records(request))


def _build_opt_records(request: DNSRecord) -> list[RR]:
    """Return an OPT record if the query had one, as required even in truncated responses (RFC 6891, section 7)."""
    return [EDNS0(udp_len=QUERY_BYTES_MAX)] if any(record.rtype == QTYPE.OPT for record in request.ar) else []
