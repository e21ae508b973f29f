"""Converts the agent's configuration into settings for its subsystems."""

import os
from dataclasses import dataclass
from pathlib import Path

import structlog

from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.dataplane.host.host_networks import ROUTES, find_overlapping_network
from swarmlet.model.ids import NodeId
from swarmlet.model.spec import Resources
from swarmlet.model.task_addresses import TASK_IPV6_RANGE
from swarmlet.node.config import Config
from swarmlet.node.registries.host_settings import SETTINGS_ERRORS, load_environment
from swarmlet.node.runtime.interface import Runtime
from swarmlet.outbound.rules import OutboundRules

log = structlog.get_logger()


def raft_settings(config: Config) -> RaftSettings:
    """Return the Raft settings for the configuration."""
    defaults = RaftSettings()
    scale = config.timeouts.election_scale
    return RaftSettings(
        # The election timeout normally grows with the cluster's size. With floating IPs it must not, because their
        # short leases would expire during a longer election.
        election_scale_max=1.0 if config.ingress.vip else defaults.election_scale_max,
        heartbeat_interval_s=scale * defaults.heartbeat_interval_s,
        election_timeout_min_s=scale * defaults.election_timeout_min_s,
        election_timeout_max_s=scale * defaults.election_timeout_max_s,
    )


def gossip_settings(config: Config) -> GossipSettings:
    """Return the gossip settings for the configuration."""
    defaults = GossipSettings()
    scale = config.timeouts.gossip_scale
    return GossipSettings(
        probe_interval_s=scale * defaults.probe_interval_s,
        probe_timeout_max_s=scale * defaults.probe_timeout_max_s,
        suspicion_min_s=scale * defaults.suspicion_min_s,
        suspicion_max_s=scale * defaults.suspicion_max_s,
    )


def service_ip_range(config: Config) -> str:
    """Return the service IP range, or an empty string unless the agent runs Podman as root."""
    return config.proxy.service_addresses if config.runtime.kind == "podman" and os.geteuid() == 0 else ""


def load_outbound_rules(config: Config) -> OutboundRules:
    """Return the rules for connections to addresses that users supply, with the host's proxies."""
    routes = ROUTES.read_text()
    configured = filter(None, (config.proxy.task_addresses, config.proxy.service_addresses))
    # A configured range that overlaps one of the host's networks is not used for tasks. Its addresses belong to real
    # servers, which must stay reachable.
    ranges = [network for network in configured if not find_overlapping_network(network, routes)]
    rules = OutboundRules(allowed=config.outbound.allow, task_networks=(*ranges, str(TASK_IPV6_RANGE)))
    try:
        return rules.use_proxies_of(load_environment())
    except SETTINGS_ERRORS as error:  # a broken containers.conf must not stop the agent
        log.warning("proxy_settings_unreadable", error=str(error))
        return rules.use_proxies_of(os.environ)


def open_runtime(config: Config, state_dir: Path, node_id: NodeId) -> Runtime:
    """Create the configured container runtime. It never falls back to another, even if Podman is down.

    Only the selected runtime is imported: Podman's client takes 4 MB of memory.
    """
    settings = config.runtime
    if settings.kind == "podman":
        from swarmlet.node.runtime.podman.runtime import PodmanRuntime

        return PodmanRuntime(settings.podman_socket, config.cluster, node_id, state_dir, settings.workers)
    from swarmlet.node.runtime.process.runtime import ProcessRuntime

    if os.geteuid() == 0:
        log.warning("processes_may_run_as_root", reason="services that specify no user run as root on this host")
    return ProcessRuntime(state_dir, settings.images_dir, config.cluster, node_id)


def allocatable_resources(config: Config) -> Resources:
    """Return the CPUs and memory available to tasks: as configured, or else the whole machine's."""
    return Resources(
        cpus=config.resources.cpus or float(len(os.sched_getaffinity(0))),
        memory_bytes=config.resources.memory or read_memory_bytes("MemTotal"),
    )


def read_memory_bytes(name: str) -> int:
    """Return a field of /proc/meminfo."""
    meminfo = {}
    for line in Path("/proc/meminfo").read_text().splitlines():
        field, _, value = line.partition(":")
        meminfo[field] = value
    size_kib = meminfo[name].split()[0]
    return int(size_kib) * 1024


@dataclass(frozen=True, slots=True)
class AddressRanges:
    """The ranges that this host can use for services and for tasks. An unusable one is empty; `problem` says why."""

    virtual: str = ""
    """The range of service IPs."""
    tasks: str = ""
    problem: str = ""


def address_ranges(config: Config) -> AddressRanges:
    """Return the service and task IP ranges, omitting a range that overlaps one of the host's networks."""
    service_range = service_ip_range(config)
    task_range = config.proxy.task_addresses
    if not service_range:
        return AddressRanges()
    if host_network := find_overlapping_network(service_range, ROUTES.read_text()):
        return AddressRanges(
            problem=(
                f"service discovery is disabled here: proxy.service_addresses ({service_range}) overlaps a network of "
                f"this host ({host_network}), choose another range on all nodes"
            )
        )
    if task_range and (host_network := find_overlapping_network(task_range, ROUTES.read_text())):
        return AddressRanges(
            service_range,
            problem=(
                f"tasks on this node get no cluster-wide IP addresses: proxy.task_addresses ({task_range}) "
                f"overlaps a network of this host ({host_network}), choose another range on all nodes"
            ),
        )
    return AddressRanges(service_range, task_range)
