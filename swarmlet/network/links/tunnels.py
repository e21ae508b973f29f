"""The VXLAN and the WireGuard device of a host: one of each for all peers, and none while no peer needs it.

Each function reads what is there and mends it, so a device that is right keeps its sessions. They block, and raise
`OSError`. Sources: RFC 7348, ip-link(8), bridge(8), linux/wireguard.h.
"""

import socket
from pathlib import Path

from swarmlet.network.links.choice import LinkKind
from swarmlet.network.links.iproute import change, listed
from swarmlet.network.links.layout import LinkLayout, mac_of
from swarmlet.network.links.packets import probe_address
from swarmlet.network.links.probing import OVERHEAD_BYTES, PATH_MTUS

VNI = 5379


def hold_vxlan(layout: LinkLayout) -> None:
    """It learns nothing and floods nothing: each peer has a fixed neighbour entry and a fixed forwarding entry."""
    name, end, links = layout.devices.vxlan, layout.end, layout.by(LinkKind.VXLAN)
    if not links:
        remove_device(name)
        return
    mac = mac_of(layout.subnet)
    if _exists(name):
        (device,) = listed("ip", f"-details link show {name}")
        if (device["address"], device["linkinfo"]["info_data"].get("local")) != (mac, end.host):
            remove_device(name)
    settings = f"id {VNI} local {end.host} dstport {end.vxlan_port} nolearning df set"
    _bring_up(name, LinkKind.VXLAN, f"address {mac} type vxlan {settings}")

    entry = f"{{}} dev {name} dst {{}} port {{}} self permanent".format
    found = listed("bridge", f"fdb show dev {name}")
    there = {entry(each["mac"], each["dst"], each.get("port", end.vxlan_port)) for each in found if "dst" in each}
    wanted = {entry(mac_of(link.subnet), link.end.host, link.end.vxlan_port) for link in links}
    change("bridge", _differences("fdb", there, wanted))

    entry = f"{{}} dev {name} lladdr {{}} nud permanent".format
    there = {entry(each["dst"], each["lladdr"]) for each in listed("ip", f"-4 neighbour show dev {name} nud permanent")}
    wanted = {entry(probe_address(link.subnet), mac_of(link.subnet)) for link in links}
    change("ip", _differences("neighbour", there, wanted))


def hold_wireguard(layout: LinkLayout) -> None:
    name = layout.devices.wireguard
    if not layout.by(LinkKind.WIREGUARD):
        remove_device(name)
        return
    _bring_up(name, LinkKind.WIREGUARD, "type wireguard")

    from pyroute2 import NetlinkError, WireGuard  # 13 MB, which other hosts do without

    wanted = {link.public_key: link for link in layout.by(LinkKind.WIREGUARD)}
    try:
        with WireGuard() as kernel:
            kernel.set(name, private_key=layout.private_key, listen_port=layout.end.wireguard_port)
            there = {}
            for peer in (peer for part in kernel.info(name) for peer in part.get_attr("WGDEVICE_A_PEERS") or ()):
                at = peer.get_attr("WGPEER_A_ENDPOINT") or {"addr": "", "port": 0}
                subnets = [each["addr"] for each in peer.get_attr("WGPEER_A_ALLOWEDIPS") or ()]
                there[peer.get_attr("WGPEER_A_PUBLIC_KEY").decode()] = at["addr"], at["port"], subnets
            for key in there.keys() - wanted.keys():
                kernel.set(name, peer={"public_key": key, "remove": True})
            for key, link in wanted.items():
                if there.get(key) != (link.end.host, link.end.wireguard_port, [link.subnet]):
                    at = {"endpoint_addr": link.end.host, "endpoint_port": link.end.wireguard_port}
                    allowed = {"allowed_ips": [link.subnet], "replace_allowed_ips": True}
                    kernel.set(name, peer={"public_key": key, **at, **allowed})
    except NetlinkError as error:
        raise OSError(*error.args) from error


def remove_device(name: str) -> None:
    if _exists(name):
        change("ip", [f"link delete {name}"])


def _bring_up(name: str, kind: LinkKind, settings: str) -> None:
    """Without an IPv6 address: the rules are for IPv4."""
    made = [] if _exists(name) else [f"link add {name} {settings}"]
    try:
        change("ip", made)
    except OSError as error:
        if "Unknown device type" in str(error):
            raise OSError("this kernel lacks it") from error
        raise
    without_ipv6 = Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6")
    if without_ipv6.exists():
        without_ipv6.write_text("1")
    change("ip", [f"link set {name} mtu {PATH_MTUS[0] - OVERHEAD_BYTES[kind]} up"])


def _differences(what: str, there: set[str], wanted: set[str]) -> list[str]:
    return [f"{what} delete {each}" for each in there - wanted] + [f"{what} replace {each}" for each in wanted - there]


def _exists(name: str) -> bool:
    return any(name == each for _, each in socket.if_nameindex())
