"""Restore the firewall rules for outbound container traffic after something removes them.

Podman installs a network's rules when a container joins and never rechecks them, so `nft flush ruleset` or a firewall
reload silently cuts containers off. Its API cannot reload the rules, but any joining container reinstalls them, so a
temporary empty pod is used.

The rules are read with `nft`. Nothing is done if `nft` is missing, or if it repeatedly shows no rules right after a pod
has joined (another firewall backend holds them).
"""

import re
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address, ip_network

import structlog

from swarmlet._util.child_process import run_child
from swarmlet.node.runtime.interface import FirewallRulesLost
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.pods import PodManager

LIST_RULESET = ("nft", "list", "ruleset")
NFT_TIMEOUT_S = 10.0
FAILED_REPAIRS_MAX = 3
"""Consecutive failed repairs before giving up. One is not enough: a reloading firewall may flush again."""
OWN_TABLE_PREFIX = " swarmlet_"
"""Marks the names of swarmlet's own nftables tables."""
Subnets = tuple[str, ...]

log = structlog.get_logger()


class FirewallRuleRepairer:
    """Repairer of Podman's firewall rules for the networks in use."""

    def __init__(self, engine: PodmanEngine, pods: PodManager, addresses: Callable[[], Collection[str]]) -> None:
        """`addresses` returns the IPs of running containers; a network has rules only while it has one."""
        self._engine = engine
        self._pods = pods
        self._get_container_addresses = addresses
        self._subnets_by_network: dict[str, Subnets] = {}
        """Subnets by Podman network name."""
        self._failed_repairs = 0

    async def restore_rules(self) -> bool:
        """Restore missing rules and return whether any were restored. Raises `FirewallRulesLost` and engine errors."""
        # If repairs repeatedly leave no visible rules, another firewall backend presumably holds them. Stop trying.
        if self._failed_repairs >= FAILED_REPAIRS_MAX:
            return False
        broken_networks = await _networks_without_rules(await self._find_networks_in_use())
        unrepaired_names = list[str]()
        try:
            for network in broken_networks:
                # Podman reinstalls a network's rules when a pod joins it. Check them while the pod exists.
                async with self._pods.temporary_pod(network):
                    unrepaired_names += await _networks_without_rules({network: broken_networks[network]})
        except EngineRefused as refused:
            raise FirewallRulesLost(RUNTIME_NAME, str(refused)) from None

        self._failed_repairs = self._failed_repairs + 1 if unrepaired_names else 0
        if unrepaired_names:
            log.info("network_rules_missing", networks=", ".join(unrepaired_names), attempt=self._failed_repairs)
        return bool(broken_networks) and not unrepaired_names

    async def _find_networks_in_use(self) -> dict[str, Subnets]:
        """Return the subnets of each Podman network that has a running container, by network name."""
        container_addresses = self._get_container_addresses()
        # The networks are cached, and listed again only when a container has an address outside all of them.
        if not all(self._is_in_known_network(address) for address in container_addresses):
            networks = await self._engine.list_networks()
            self._subnets_by_network = {}
            for network in networks:
                self._subnets_by_network[network.name] = tuple(subnet.subnet for subnet in network.subnets)

        used_networks = {}
        for name, subnets in self._subnets_by_network.items():
            if any(_contains_address(subnets, address) for address in container_addresses):
                used_networks[name] = subnets
        return used_networks

    def _is_in_known_network(self, address: str) -> bool:
        return any(_contains_address(subnets, address) for subnets in self._subnets_by_network.values())


def _contains_address(subnets: Subnets, address: str) -> bool:
    """Return whether one of a network's subnets contains `address`."""
    ip = ip_address(address)
    return any(ip in ip_network(subnet) for subnet in subnets)


async def _networks_without_rules(networks: Mapping[str, Subnets]) -> dict[str, Subnets]:
    """Return the networks whose outbound rules are missing, or none if the ruleset is unreadable."""
    rules = await _read_ruleset() if networks else None
    if rules is None:
        return {}
    broken_networks = {}
    for name, subnets in networks.items():
        if not all(has_outbound_rules(rules, subnet) for subnet in subnets):
            broken_networks[name] = subnets
    return broken_networks


def has_outbound_rules(ruleset: str, subnet: str) -> bool:
    """Return whether the ruleset jumps to a chain for traffic from `subnet`, as all netavark versions do."""
    for table in re.split(r"^table ", ruleset, flags=re.MULTILINE):
        heading = table.partition("{")[0]
        if OWN_TABLE_PREFIX in heading:
            continue  # a matching rule of swarmlet's own does not show that Podman's rules exist
        if any(f" saddr {subnet} " in line and "jump" in line for line in table.splitlines()):
            return True
    return False


async def _read_ruleset() -> str | None:
    """Return the output of `nft list ruleset`, or None if it is unavailable."""
    try:
        status, output = await run_child(LIST_RULESET, NFT_TIMEOUT_S)
    except OSError:
        return None
    return output if status == 0 else None
