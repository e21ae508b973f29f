"""Names and addresses of containers that both the runtime and the data plane derive."""

from ipaddress import IPv4Network, IPv6Network

BUILD_BRIDGE = "podman-build"
"""The network bridge for the containers that run the steps of an image build."""
TASK_BRIDGE_PREFIX = "sw-"
ISOLATED_MAC_PREFIX = "0a:73"
"""MAC address prefix of containers that are only in internal networks."""
TASK_IPV6_PREFIX = "fd73:776d:6c74::"
TASK_IPV6_RANGE = IPv6Network(f"{TASK_IPV6_PREFIX}/96")
"""Unique local addresses (RFC 4193), which programs rank below IPv4 for outside destinations (RFC 6724)."""


def bridge_name(address: str) -> str:
    """Return the name of the bridge for a node's /24 subnet or a task's IPv4 address, such as `sw-10-210-7`."""
    return TASK_BRIDGE_PREFIX + "-".join(address.split(".")[:3])


def task_ipv6(ipv4: str) -> str:
    """Return the IPv6 address or range that corresponds to a task's IPv4 address, or to a range of them."""
    network = IPv4Network(ipv4, strict=False)
    # The IPv4 address becomes the last 32 bits of the IPv6 address.
    first = TASK_IPV6_RANGE[int(network[0])]
    return f"{first}/{TASK_IPV6_RANGE.prefixlen + network.prefixlen}" if "/" in ipv4 else str(first)
