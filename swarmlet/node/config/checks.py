"""Preflight checks that an agent can start with a configuration on this host, as this user.

Agent startup and `swarmlet agent check-config` both call `check_host`. The checks write nothing and leave nothing open,
so a port that was free here may be taken later.
"""

import errno
import os
import socket

from swarmlet.cluster.pki.join_tokens import BadJoinToken, ParsedJoinToken
from swarmlet.cluster.pki.trust_file import BadTrustFile, load_trust_bundle
from swarmlet.cluster.raft.storage.errors import DirectoryDamaged, DirectoryOwnerMismatch, UnsupportedDirectoryFormat
from swarmlet.cluster.raft.storage.identity import check_owner, read_identity, read_last_address
from swarmlet.model.observed import Address
from swarmlet.node.config.loader import ConfigError
from swarmlet.node.config.rules import is_wildcard
from swarmlet.node.config.token_file import BadTokenFile, load_token
from swarmlet.node.config.validated import Config
from swarmlet.node.runtime.interface import RuntimeUnavailable
from swarmlet.node.runtime.podman.engine_check import PodmanSlow, PodmanTooOld, describe_podman_version, podman_version

ROUTE_PROBE_ADDRESSES = Address("192.0.2.1", 9), Address("2001:db8::1", 9)
"""Documentation addresses (RFC 5737, RFC 3849) used for route lookups. No packets are sent to them."""
UNIX_CONNECT_TIMEOUT_S = 1.0


def check_host(config: Config, *, skips_membership: bool = False) -> None:
    """Run all preflight checks.

    Args:
        config: The configuration to check.
        skips_membership: The node is about to get a certificate, or has one in the format of an earlier version.

    Raises:
        ConfigError: If the agent could not start.
    """
    check_addresses(config)
    check_data_dir(config)
    if not skips_membership:
        _check_membership(config)
    load_secrets(config)
    is_new_node = read_identity(config.data_dir) is None
    if is_new_node:
        # Only a new node needs a working engine. A node that has run before may start without it, because its peers
        # need the node and the engine may recover.
        check_engine(config)


def _check_membership(config: Config) -> None:
    """Raise `ConfigError` unless the node has a valid join token, creates a cluster, or is already a member."""
    if config.join_token:
        try:
            ParsedJoinToken.parse(config.join_token)
        except BadJoinToken as error:
            raise config.error("join_token", str(error)) from error
    elif not (config.bootstrap or _has_certificate(config)):
        raise config.error(
            "bootstrap",
            (
                "this node is not in a cluster yet: set bootstrap = true to create one, or join and join_token to join "
                "one (or run `swarmlet init` or `swarmlet join` with --config and this file)"
            ),
        )


def _has_certificate(config: Config) -> bool:
    try:
        return bool(load_trust_bundle(config.data_dir).certificate)
    except BadTrustFile as error:
        raise config.error("data_dir", f"can't be used: {error}") from error


def load_secrets(config: Config) -> str | None:
    """Check the API's secret files, and return its token if one is configured.

    Raises:
        ConfigError: If a file is missing, malformed, or readable by other users.
    """
    for key, file in (("api.cert_file", config.api.cert_file), ("api.key_file", config.api.key_file)):
        if file is not None and not os.access(file, os.R_OK):
            raise config.error(key, "can't be read: specify a PEM file that the agent's user can read")
    try:
        return None if config.api.token_file is None else load_token(config.api.token_file)
    except BadTokenFile as error:
        raise config.error("api.token_file", f"can't be used: {error}") from error


def is_agent_running(config: Config) -> bool:
    """Return whether an agent is listening on the configured Unix socket."""
    path = config.api.unix
    if path is None or not os.access(path, os.F_OK):
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(UNIX_CONNECT_TIMEOUT_S)
        try:
            probe.connect(str(path))
        except OSError:
            return False
    return True


def check_addresses(config: Config) -> None:
    """Raise `ConfigError` if a listen address is not local, is in use or is not permitted."""
    _try_to_bind(config, "address", config.address, socket.SOCK_STREAM)
    _try_to_bind(config, "address", config.address, socket.SOCK_DGRAM)
    _try_to_bind(config, "api.listen", config.api.listen, socket.SOCK_STREAM)
    if is_agent_running(config):
        raise config.error("api.unix", "is in use by another process", "stop that process or choose another path")
    # This raises `ConfigError` if no address can be found to advertise.
    advertised_address(config)


def check_data_dir(config: Config) -> None:
    """Raise `ConfigError` if the data directory is inaccessible or belongs to another node or cluster."""
    try:
        check_owner(config.data_dir, config.cluster, config.name)
    except DirectoryOwnerMismatch as error:
        raise config.error(
            "data_dir",
            f"belongs to {error.what} {error.owner!r}",
            f'set {error.what} = "{error.owner}", or give this node its own',
        ) from error
    except (DirectoryDamaged, UnsupportedDirectoryFormat) as error:
        raise config.error("data_dir", f"can't be used: {error}") from error
    except OSError as error:
        raise config.error("data_dir", f"can't be used: {error.strerror or error}") from error

    # The directory may not exist yet. It is then created in its nearest existing parent.
    nearest_existing = next(path for path in (config.data_dir, *config.data_dir.parents) if path.exists())
    if not os.access(nearest_existing, os.W_OK | os.X_OK):
        raise config.error("data_dir", f"can't be used: this user may not write to {nearest_existing}")


def check_engine(config: Config) -> str:
    """Check the container engine and return its description. Raises `ConfigError` if it is unusable."""
    if config.runtime.kind == "process":
        return "plain processes" + (" (as root, unless a service specifies a user)" if os.geteuid() == 0 else "")
    try:
        return describe_podman_version(podman_version(config.runtime.podman_socket))
    except PodmanSlow as error:
        remedy = "try again when this host is less busy, and check that `podman info` responds"
        raise config.error("runtime.podman_socket", f"is not usable yet: {error}", remedy) from error
    except (PodmanTooOld, RuntimeUnavailable) as error:
        user_flag = "" if os.geteuid() == 0 else "--user "
        start_advice = f"start it (apt-get install podman; systemctl {user_flag}enable --now podman.socket)"
        remedy = "install a newer version" if isinstance(error, PodmanTooOld) else start_advice
        alternative = 'set runtime.kind = "process" for plain processes without isolation'
        raise config.error("runtime.podman_socket", f"is not usable: {error}", f"{remedy}, or {alternative}") from error


def advertised_address(config: Config) -> Address:
    """Return the address at which peers reach this node. Raises `ConfigError` if detection fails."""
    if config.advertise is not None:
        return config.advertise
    if not is_wildcard(config.address.host):
        return config.address

    # The node listens on a wildcard. Advertise the source address of its route to a peer, or of its default route.
    routes = (find_route(config.address, peer) for peer in (*config.join, *ROUTE_PROBE_ADDRESSES))
    host = next(filter(None, routes), None)
    if host is None:
        last_address = read_last_address(config.data_dir)
        if last_address is not None:
            return Address(last_address.host, config.address.port)  # a member must also boot without a network
        problem = "is a wildcard, and this host has no default route from which to detect the address to advertise"
        raise config.error("address", problem, "give this host's own address")
    if host in config.ingress.vip:
        raise config.error("address", f"would be the floating IP {host}", "give this host's own address")
    return Address(host, config.address.port)


def find_route(listen_address: Address, peer: Address) -> str | None:
    """Return the local IP from which this node reaches a peer, or None if it has no route. No packet is sent."""
    # Only the wildcard "::" serves both IPv4 and IPv6.
    if listen_address.host != "::" and _family(listen_address) != _family(peer):
        return None
    try:
        with socket.socket(_family(peer), socket.SOCK_DGRAM) as probe:
            probe.connect(tuple(peer))
            host: str = probe.getsockname()[0]
    except OSError:
        return None
    # A link-local IPv6 address is not usable as a node's address.
    return None if host.startswith("fe80:") else host


def current_advertised_address(config: Config, preferred: Address, last_advertised: Address) -> Address:
    """Return the address to advertise now, allowing for changes of the host's IP.

    Use `preferred` if this host still has that IP, or else the last advertised address. If the host has neither,
    detect a new address.
    """
    if config.advertise is not None or is_local_ip(preferred.host):
        return preferred
    if is_local_ip(last_advertised.host):
        return last_advertised
    try:
        return advertised_address(config)
    except (ConfigError, OSError):
        return last_advertised  # no route at the moment, or out of file descriptors


def is_local_ip(host: str) -> bool:
    """Return whether the IP is local to this host. Assume so if the check is inconclusive."""
    try:
        with socket.socket(_family(Address(host, 0)), socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _try_to_bind(config: Config, key: str, address: Address, kind: socket.SocketKind) -> None:
    """Bind and release an address. If that fails, raise `ConfigError` for the configuration key `key`."""
    protocol = "UDP" if kind == socket.SOCK_DGRAM else "TCP"
    try:
        with socket.socket(_family(address), kind) as probe:
            if kind == socket.SOCK_STREAM:
                # Like the real server, ignore the previous agent's connections in TIME_WAIT.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(tuple(address))
            if kind == socket.SOCK_STREAM:
                probe.listen(1)
    except OSError as error:
        raise config.error(key, *_describe_bind_error(error, address, protocol)) from error


def _describe_bind_error(error: OSError, address: Address, protocol: str) -> tuple[str, str]:
    """Return the cause of a failed bind, and its fix if one is known."""
    match error.errno:
        case errno.EADDRINUSE:
            return (
                f"is in use on {protocol} by another process",
                "stop that process or choose another port (if it is this node's own agent, check as root)",
            )
        case errno.EADDRNOTAVAIL:
            return "is not an address of this host", f"give one that `ip address` shows, in place of {address.host}"
        case errno.EACCES | errno.EPERM:
            return f"is a privileged {protocol} port that this user can't bind", "choose a port above 1023"
        case errno.EAFNOSUPPORT:
            return "has an address family that this host does not support", "give an IPv4 address"
        case _:
            return f"can't be bound on {protocol}: {error.strerror or error}", ""


def _family(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET
