"""Firewall rules by which containers reach others, kept where somebody removes them.

Podman programs a network's rules when a container joins it, and never looks again: `nft flush ruleset`, or a firewall
that is loaded anew, cuts all running containers off from other hosts, and nothing says so. Its API can't renew them,
but whenever another container joins, all of the network's rules are programmed: an empty pod does so for a moment.

Whether they are there is read from the kernel by `nft`. Where that is missing, or time after time shows no such rules
though a pod has just joined (another firewall holds them), nothing is known and nothing is done.
"""

import asyncio
import re
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address, ip_network

import structlog

from swarmlet.node.runtime.interface import NetworkCut
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.pods import Pods

READ_WITHIN_S = 10.0
IN_VAIN_MAX = 3
"""Attempts in a row. One says little: a firewall that is being loaded may flush the rules again at that moment."""
OWN = " swarmlet_"
"""In the names of tables by which agents lead their tasks' connections."""
Subnets = tuple[str, ...]

log = structlog.get_logger()


class NetworkRules:
    def __init__(self, engine: Engine, pods: Pods, addresses: Callable[[], Collection[str]]) -> None:
        """`addresses`: those of running containers; the rules of a network go with its last one."""
        self._engine, self._pods, self._addresses = engine, pods, addresses
        self._known: dict[str, Subnets] = {}
        """The engine's networks."""
        self._in_vain = 0

    async def mend(self) -> bool:
        """Whether they had been removed. Raises `NetworkCut`, and the engine's errors."""
        if self._in_vain >= IN_VAIN_MAX:
            return False
        cut, unseen = await _cut_off(await self._in_use()), list[str]()
        try:
            for network in cut:
                async with self._pods.passer_by(network):
                    unseen += await _cut_off({network: cut[network]})
        except EngineRefused as refused:
            raise NetworkCut(RUNTIME_NAME, str(refused)) from None
        self._in_vain = self._in_vain + 1 if unseen else 0
        if unseen:
            log.info("network_rules_not_seen", networks=", ".join(unseen), attempt=self._in_vain)
        return bool(cut) and not unseen

    async def _in_use(self) -> dict[str, Subnets]:
        addresses = self._addresses()
        if not all(any(map(_has(address), self._known.values())) for address in addresses):
            found = await self._engine.list_networks()
            self._known = {network.name: tuple(each.subnet for each in network.subnets) for network in found}
        return {
            name: subnets for name, subnets in self._known.items() if any(_has(each)(subnets) for each in addresses)
        }


def _has(address: str) -> Callable[[Subnets], bool]:
    at = ip_address(address)
    return lambda subnets: any(at in ip_network(subnet) for subnet in subnets)


async def _cut_off(networks: Mapping[str, Subnets]) -> dict[str, Subnets]:
    """Those whose containers have no way out; none where that can't be read."""
    rules = await _ruleset() if networks else None
    if rules is None:
        return {}
    return {name: all_ for name, all_ in networks.items() if not all(has_way_out(rules, subnet) for subnet in all_)}


def has_way_out(ruleset: str, subnet: str) -> bool:
    """Whether a chain of its own is entered for what comes from a network, as all versions of netavark have it."""
    tables = (
        table for table in re.split(r"^table ", ruleset, flags=re.MULTILINE) if OWN not in table.partition("{")[0]
    )
    return any(f" saddr {subnet} " in line and "jump" in line for table in tables for line in table.splitlines())


async def _ruleset() -> str | None:
    try:
        process = await asyncio.create_subprocess_exec(
            "nft", "list", "ruleset", stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL
        )
    except OSError:
        return None
    try:
        async with asyncio.timeout(READ_WITHIN_S):
            output, _ = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        return None
    return output.decode(errors="replace") if process.returncode == 0 else None
