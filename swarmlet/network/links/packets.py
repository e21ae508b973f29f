"""Probes and their answers as IPv4 packets (RFC 791, RFC 768). Pure.

Rules:
- They go between the first addresses (.0) of two task subnets, which no container has. Nobody may fragment them.
- Each round has other source ports, so that firewalls judge it as they judge a new connection.
- A tag covers the addresses and all that is said. No router can answer, and a probe that NAT has changed is void.
- The type of service selects the route of a search (`TOS`).
"""

import hmac
import struct
from socket import IPPROTO_UDP, inet_aton, inet_ntoa
from typing import NamedTuple

from swarmlet.network.links.choice import LinkKind
from swarmlet.network.links.probing import LinkProbe

TOS = {None: 0, LinkKind.ROUTE: 0x04, LinkKind.VXLAN: 0x08, LinkKind.WIREGUARD: 0x0C}
KINDS = tuple(TOS)
PORT, SOURCE_PORTS = 842, range(32_768, 61_000)
IP, UDP, BODY = struct.Struct("!BBHHHBBH8s"), struct.Struct("!HHH2x"), struct.Struct("!?QHB")
VERSION_AND_LENGTH, DONT_FRAGMENT, TTL = 0x45, 0x4000, 64
TAG_BYTES = 16
BODY_AT = IP.size + UDP.size
TAG_AT = BODY_AT + BODY.size


class ProbePacket(NamedTuple):
    source: str
    destination: str
    probe: LinkProbe
    is_answer: bool = False

    def answer(self) -> "ProbePacket":
        return ProbePacket(self.destination, self.source, self.probe, is_answer=True)

    def pack(self, key: bytes) -> bytes:
        """An answer is short: each end measures its own direction."""
        round_, probed_bytes, kind = self.probe
        size_bytes = TAG_AT + TAG_BYTES if self.is_answer else probed_bytes
        addresses = inet_aton(self.source) + inet_aton(self.destination)
        head = VERSION_AND_LENGTH, TOS[kind], size_bytes, 0, DONT_FRAGMENT, TTL, IPPROTO_UDP
        checksum = -int.from_bytes(IP.pack(*head, 0, addresses)) % 0xFFFF  # RFC 1071
        flow = SOURCE_PORTS[(round_ * len(KINDS) + KINDS.index(kind)) % len(SOURCE_PORTS)]
        ports = (PORT, flow) if self.is_answer else (flow, PORT)
        body = BODY.pack(self.is_answer, round_, probed_bytes, KINDS.index(kind))
        heads = IP.pack(*head, checksum, addresses) + UDP.pack(*ports, size_bytes - IP.size)
        return (heads + body + _tag(key, addresses + body)).ljust(size_bytes, b"\0")

    @classmethod
    def unpack(cls, packet: bytes, key: bytes) -> "ProbePacket | None":
        """None for what no node of the cluster has written."""
        addresses, body = packet[IP.size - 8 : IP.size], packet[BODY_AT:TAG_AT]
        if not hmac.compare_digest(packet[TAG_AT : TAG_AT + TAG_BYTES], _tag(key, addresses + body)):
            return None
        is_answer, round_, size_bytes, kind = BODY.unpack(body)
        if kind >= len(KINDS):
            return None
        probe = LinkProbe(round_, size_bytes, KINDS[kind])
        return cls(inet_ntoa(addresses[:4]), inet_ntoa(addresses[4:]), probe, is_answer)


def source_of(packet: bytes) -> str:
    """As it claims."""
    return inet_ntoa(packet[IP.size - 8 : IP.size - 4].ljust(4))


def probe_address(subnet: str) -> str:
    return subnet.partition("/")[0]


def _tag(key: bytes, said: bytes) -> bytes:
    return hmac.digest(key, said, "sha256")[:TAG_BYTES]
