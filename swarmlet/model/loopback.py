"""The addresses at which plain processes call services. Any user may listen at them, and they never leave a host."""

from ipaddress import IPv4Address, IPv4Network

LOOPBACK_VIPS = IPv4Network("127.128.0.0/9")
"""The upper half of the loopback network: other programs choose theirs in the lower one."""


def is_loopback_vip(host: str) -> bool:
    return host.startswith("127.") and IPv4Address(host) in LOOPBACK_VIPS
