"""Tests that containers get addresses from their node's subnet, or from Podman's default network as a fallback."""

import asyncio
import json
import subprocess
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmlet.model.service.container import ContainerOptions, NetworkMode, SecurityOptions
from swarmlet.model.task_addresses import ISOLATED_MAC_PREFIX, TASK_IPV6_RANGE
from swarmlet.node.runtime.interface import ContainerNetwork, ContainerSpec
from swarmlet.node.runtime.podman import task_ipv6
from tests.node.runtime.podman_service import KNOWN_TO_THE_HOST, PodmanService
from tests.node.runtime.runtime_builders import (
    RuntimeHarness,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    texts,
)

SUBNET = ContainerNetwork(subnet="10.210.7.0/24")
BRIDGE = "sw-10-210-7"
PLAIN, OWN_USERS = ContainerOptions(), ContainerOptions(security=SecurityOptions(private_userns=True))


@pytest.fixture(scope="module", autouse=True)
def remove_stale_bridge() -> None:
    """Podman refuses the subnet if an interrupted or failed run has left its bridge behind."""
    if (ports := Path("/sys/class/net", BRIDGE, "brif")).exists() and not any(ports.iterdir()):
        subprocess.run(["ip", "link", "delete", BRIDGE], capture_output=True, check=False)


def a_networked(world: RuntimeHarness, network: ContainerNetwork = SUBNET, pod: str = "") -> ContainerSpec:
    return replace(a_spec(world, "exec sleep 600"), network=network, pod=pod)


def command_output(*arguments: str) -> str:
    return subprocess.run(arguments, check=True, capture_output=True, text=True).stdout


async def address_of(world: RuntimeHarness, spec: ContainerSpec) -> str:
    return (await inspect_container(world.runtime, await create_and_start(world, spec))).address


async def test_containers_have_addresses_of_their_nodes_subnet(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    at_once = [a_networked(podman), a_networked(podman), a_networked(podman, pod="swarmlet-pod-demo.front-1")]
    addresses = set(await asyncio.gather(*(address_of(podman, spec) for spec in at_once)))
    assert len(addresses) == 3
    assert all(address.startswith("10.210.7.") for address in addresses)

    for container in await podman.runtime.list():
        await podman.runtime.remove(container.id)
    with podman_engine.client() as client:
        assert client.api.post("/networks/prune").ok
    assert (await address_of(podman, a_networked(podman))).startswith("10.210.7."), "somebody had tidied up"


async def test_default_network_is_used_when_the_subnet_overlaps_the_host(podman: RuntimeHarness) -> None:
    command_output("ip", "link", "add", "own-subnet", "type", "bridge")
    try:
        command_output("ip", "address", "add", "10.210.9.1/24", "dev", "own-subnet")
        command_output("ip", "link", "set", "own-subnet", "up")
        address = await address_of(podman, a_networked(podman, ContainerNetwork(subnet="10.210.9.0/24")))
    finally:
        command_output("ip", "link", "delete", "own-subnet")

    assert address.startswith("10.88.")


async def test_gateway_mac_is_stable_when_the_first_container_is_removed(podman: RuntimeHarness) -> None:
    def link() -> str:
        return str(json.loads(command_output("ip", "-j", "link", "show", BRIDGE))[0]["address"])

    first = await create_and_start(podman, a_networked(podman))
    known = link()
    stays = await address_of(podman, a_networked(podman))

    await podman.runtime.remove(first)

    assert link() == known
    with pytest.raises(ConnectionRefusedError):  # a refusal proves that packets pass both ways
        await asyncio.wait_for(asyncio.open_connection(stays, 9), 10)


async def test_stale_neighbour_entry_is_cleared_when_an_address_is_reused(podman: RuntimeHarness) -> None:
    following, gone = str(ip_address(await address_of(podman, a_networked(podman))) + 1), "02:00:00:00:00:01"
    # pin the MAC as systemd does, since a change would flush the neighbour cache
    command_output("ip", "link", "set", BRIDGE, "address", "02:00:00:00:00:02")
    command_output("ip", "neighbour", "replace", following, "lladdr", gone, "nud", "reachable", "dev", BRIDGE)

    assert await address_of(podman, a_networked(podman)) == following

    assert gone not in command_output("ip", "neighbour", "show", following)


async def test_removed_firewall_rules_of_a_subnet_come_back(podman: RuntimeHarness) -> None:
    await address_of(podman, a_networked(podman))
    await address_of(podman, a_networked(podman, ContainerNetwork()))
    assert not await podman.runtime.repair_firewall_rules()

    command_output("nft", "flush", "ruleset")

    assert await podman.runtime.repair_firewall_rules()
    rules = command_output("nft", "list", "ruleset")
    assert " saddr 10.210.7.0/24 " in rules and " saddr 10.88.0.0/16 " in rules
    assert not await podman.runtime.repair_firewall_rules()


@pytest.mark.parametrize(("pod", "options"), [("", PLAIN), ("swarmlet-pod-demo.front-6", PLAIN), ("", OWN_USERS)])
async def test_every_run_has_its_address_announced_and_its_dns_redirect_before_the_program(
    podman: RuntimeHarness, monkeypatch: pytest.MonkeyPatch, pod: str, options: ContainerOptions
) -> None:
    pretend_ipv6_route(monkeypatch, is_there=False)
    spec = a_spec(podman, "exec sleep 600", options=options)
    network = replace(SUBNET, name_server="10.211.0.1")
    container = await podman.runtime.create(replace(spec, network=network, pod=pod))
    announced = []

    async def on_address(address: str) -> None:
        state = (await podman.runtime.engine.inspect_container(container)).state
        rules = command_output("nsenter", f"--net=/proc/{state.pid}/ns/net", "nft", "list", "ruleset")
        announced.append((address, state.status, "dnat to 10.211.0.1" in rules))

    for _ in range(2):
        announced.clear()
        running = await podman.runtime.start(container, on_address=on_address)
        listed = await inspect_container(podman.runtime, container)
        assert announced == [(listed.address, "initialized", True)]
        assert running == listed
        await podman.runtime.stop(container, 0)


async def test_start_that_was_interrupted_before_the_program_can_be_repeated(podman: RuntimeHarness) -> None:
    container = await podman.runtime.create(a_networked(podman, replace(SUBNET, name_server="10.211.0.1")))
    announced = []

    async def on_address(address: str) -> None:
        announced.append(address)
        if len(announced) == 1:
            raise TimeoutError

    with pytest.raises(TimeoutError):
        await podman.runtime.start(container, on_address=on_address)
    await podman.runtime.start(container, on_address=on_address)

    running = await inspect_container(podman.runtime, container)
    assert announced == [running.address, running.address]


def pretend_ipv6_route(monkeypatch: pytest.MonkeyPatch, *, is_there: bool) -> None:
    """Decide for the runtime whether this machine has an IPv6 route, and leave its forwarding alone."""
    monkeypatch.setattr(task_ipv6, "has_ipv6_route", lambda: is_there)
    monkeypatch.setattr(task_ipv6, "enable_forwarding", lambda: None)


@pytest.mark.parametrize(("pod", "options"), [("", PLAIN), ("swarmlet-pod-demo.front-5", PLAIN), ("", OWN_USERS)])
async def test_every_run_starts_with_its_one_ipv6_address(
    podman: RuntimeHarness, monkeypatch: pytest.MonkeyPatch, pod: str, options: ContainerOptions
) -> None:
    pretend_ipv6_route(monkeypatch, is_there=True)
    spec = a_spec(podman, "grep eth0 /proc/net/if_inet6; exec sleep 600", options=options)
    container, expected = await podman.runtime.create(replace(spec, network=SUBNET, pod=pod)), []

    async def has_printed_addresses() -> bool:
        return [line.split()[0] for line in texts(await all_lines(podman.runtime, container))] == expected

    for _ in range(2):
        await podman.runtime.start(container)
        address = ip_address((await inspect_container(podman.runtime, container)).address)
        expected.append(TASK_IPV6_RANGE[int(address)].packed.hex())
        await eventually(has_printed_addresses)
        await podman.runtime.stop(container, 0)


@pytest.mark.parametrize(
    ("has_route", "pod", "mac_prefix", "options"),
    [
        (False, "", "", PLAIN),
        (False, "", "", OWN_USERS),
        (False, "swarmlet-pod-demo.front-2", "", PLAIN),
        (True, "", ISOLATED_MAC_PREFIX, PLAIN),
        (True, "", "", ContainerOptions(sysctls={"net.ipv6.conf.all.disable_ipv6": "1"})),
    ],
)
async def test_tasks_that_cannot_use_ipv6_have_no_address_outside_loopback(
    podman: RuntimeHarness,
    monkeypatch: pytest.MonkeyPatch,
    has_route: bool,
    pod: str,
    mac_prefix: str,
    options: ContainerOptions,
) -> None:
    pretend_ipv6_route(monkeypatch, is_there=has_route)
    spec = a_spec(podman, "cat /proc/net/if_inet6; echo lo; exec sleep 600", options=options)
    container = await create_and_start(podman, replace(spec, network=replace(SUBNET, mac_prefix=mac_prefix), pod=pod))

    async def links() -> set[str]:
        return {line.split()[-1] for line in texts(await all_lines(podman.runtime, container))}

    await eventually(links)
    assert await links() == {"lo"}


@pytest.mark.parametrize("pod", ["", "swarmlet-pod-demo.front-4"])
async def test_containers_get_the_configured_mac_prefix(podman: RuntimeHarness, pod: str) -> None:
    spec = a_spec(podman, "cat /sys/class/net/eth0/address; exec sleep 600")
    container = await create_and_start(podman, replace(spec, network=replace(SUBNET, mac_prefix="0a:73"), pod=pod))

    async def link() -> list[str]:
        return texts(await all_lines(podman.runtime, container))

    await eventually(link)
    (address,) = await link()
    assert address.startswith("0a:73:")


@pytest.mark.parametrize("pod", ["", "swarmlet-pod-demo.front-3"])
async def test_non_root_user_can_listen_on_port_80(podman: RuntimeHarness, pod: str) -> None:
    spec = a_spec(podman, "httpd -p 80 && echo listens; exec sleep 600", user="1000")
    container = await create_and_start(podman, replace(spec, network=SUBNET, pod=pod))

    async def listens() -> bool:
        return texts(await all_lines(podman.runtime, container)) == ["listens"]

    await eventually(listens)


@pytest.mark.parametrize("pod", ["", "swarmlet-pod-demo.front-4"])
async def test_host_entries_from_etc_hosts_are_not_inherited(
    podman: RuntimeHarness, podman_engine: PodmanService, pod: str
) -> None:
    with podman_engine.client() as client:
        if int(client.version()["Version"].partition(".")[0]) < 5:
            pytest.skip("Podman 4 gives its host's names to all containers")
    asks = replace(a_spec(podman, "cat /etc/hosts; echo over; exec sleep 600"), pod=pod)
    container = await create_and_start(podman, replace(asks, network=ContainerNetwork(name_server="192.0.2.53")))

    async def hosts() -> str:
        return " ".join(texts(await all_lines(podman.runtime, container)))

    async def is_over() -> bool:
        return "over" in await hosts()

    await eventually(is_over)
    assert "localhost" in await hosts()
    assert KNOWN_TO_THE_HOST not in await hosts()


async def test_the_engine_does_not_give_a_removed_containers_address_to_the_next_one(podman: RuntimeHarness) -> None:
    """We rely on Podman cycling through the subnet, even if the bridge was deleted in between."""
    given = set()
    for _ in range(3):
        container = await create_and_start(podman, a_networked(podman))
        given.add((await inspect_container(podman.runtime, container)).address)
        await podman.runtime.remove(container)

    assert len(given) == 3


async def lines_of(
    world: RuntimeHarness, path: str, network: ContainerNetwork, options: ContainerOptions
) -> list[list[str]]:
    """Return the lines of a file in a container, split into words."""
    spec = a_spec(world, f"cat {path}; echo end; exec sleep 600", options=options)
    container = await create_and_start(world, replace(spec, network=network))

    async def is_printed() -> bool:
        return "end" in texts(await all_lines(world.runtime, container))

    await eventually(is_printed)
    return [line.split() for line in texts(await all_lines(world.runtime, container))[:-1]]


@pytest.mark.parametrize(("mode", "address"), [(NetworkMode.BRIDGE, "10.210.7.1"), (NetworkMode.HOST, "127.0.0.1")])
async def test_host_gateway_is_the_node(podman: RuntimeHarness, mode: NetworkMode, address: str) -> None:
    options = ContainerOptions(network=mode, extra_hosts=("host.docker.internal:host-gateway",))

    lines = await lines_of(podman, "/etc/hosts", SUBNET, options)

    assert [arguments[0] for arguments in lines if "host.docker.internal" in arguments] == [address]


async def test_resolv_conf_has_only_the_node_dns_server_and_ndots_0(podman: RuntimeHarness) -> None:
    network = replace(SUBNET, name_server="10.211.0.1")
    options = ContainerOptions(dns=("192.0.2.53",), dns_search=("corp.example",), dns_options=("timeout:1",))

    lines = await lines_of(podman, "/etc/resolv.conf", network, options)

    assert sorted(map(" ".join, lines)) == ["nameserver 10.211.0.1", "options timeout:1 ndots:0", "search corp.example"]
