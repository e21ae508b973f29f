"""Configuration value types beyond TOML's own: addresses, sizes, paths and names.

Each parser accepts a raw or already parsed value, and raises `ValueError` describing the expected form.
"""

import ipaddress
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import AfterValidator, BeforeValidator, PlainValidator, ValidationInfo

from swarmlet.model.ids import API_PORT, NAME_PATTERN, PEER_PORT, is_ip_address
from swarmlet.model.maintenance_window import parse_window
from swarmlet.model.observed import Address
from swarmlet.model.quantities import BadQuantity, parse_duration_or_days_s, parse_size_bytes
from swarmlet.model.redaction import has_credentials
from swarmlet.model.service.container import CDI_NAME_PATTERN, DEVICE_ID_PATTERN
from swarmlet.model.service.ingress import Port
from swarmlet.outbound.rules import ANY_PORT

ADDRESSES_MIN = 256
DEVICES_MAX = 10_000
URL_LENGTH_MAX = 400
VIPS_MAX = 4
NAMED_DEVICES_MAX = 64
"""Limit per device kind, because device ids are gossiped."""


def parse_address(value: object, default_port: int) -> Address:
    """Parse `IP`, `IP:port`, `IPv6` or `[IPv6]:port`."""
    if isinstance(value, Address):
        return value
    expectation = f'must be an IP address with or without a port, as in "10.77.0.1:{default_port}" or "[fd00::1]"'
    if not isinstance(value, str):
        raise ValueError(expectation)
    host, port = _split_host_port(value.strip(), str(default_port))
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        # Letters beyond the hexadecimal digits suggest that a host name was given.
        hint = ", not a host name" if re.search("[g-zG-Z]", host) else ""
        raise ValueError(expectation + hint) from None
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
        raise ValueError(f"{expectation}; a port is a number from 1 to 65535")
    return Address(str(ip), int(port))


def parse_allowed_address(value: object) -> Address:
    """Parse an address like `parse_address`. An address without a port gets `ANY_PORT`."""
    if isinstance(value, str) and is_ip_address(value.strip("[]")):
        return Address(str(ipaddress.ip_address(value.strip("[]"))), ANY_PORT)
    return parse_address(value, default_port=3000)  # the port appears only as the error's example


def _split_host_port(text: str, default_port: str) -> tuple[str, str]:
    """Split `HOST`, `HOST:PORT` or `[HOST]:PORT`. Text with several colons and no brackets is an IPv6 address."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest.removeprefix(":") if rest else default_port
    if text.count(":") == 1:
        host, _, port = text.partition(":")
        return host, port
    return text, default_port


def _check_ip(value: str) -> str:
    try:
        return str(ipaddress.ip_address(value))
    except ValueError:
        raise ValueError('must be an IP address without a port, as in "0.0.0.0"') from None


def _check_address_range(value: str) -> str:
    """Return an IPv4 range in canonical form, or "" unchanged. Raises `ValueError` if it is invalid or too small."""
    if not value:
        return value
    try:
        network = ipaddress.IPv4Network(value)
    except ValueError:
        raise ValueError('must be a range of IPv4 addresses, as in "10.211.0.0/16", or "" for none') from None
    if network.num_addresses < ADDRESSES_MIN:
        raise ValueError(f"has too few addresses, use a range of at least {ADDRESSES_MIN}, as in {network[0]}/24")
    return str(network)


def _check_network(value: str) -> str:
    try:
        return str(ipaddress.ip_network(value))
    except ValueError:
        raise ValueError('must be a CIDR range or a single IP address, as in "10.0.0.0/8" or "192.0.2.7"') from None


def parse_floating_ips(value: object) -> tuple[str, ...]:
    """Parse one floating IP or a list of them. The canonical form is returned, since it names the IP's lease."""
    items = value if isinstance(value, list | tuple) else [value]
    try:
        addresses = dict.fromkeys(ipaddress.ip_address(str(item)) for item in items)
    except ValueError:
        raise ValueError('must be an IP address without a prefix, as in "192.0.2.10", or a list of them') from None
    for ip in addresses:
        is_special = ip.is_unspecified or ip.is_loopback or ip.is_multicast or ip.is_link_local or ip.is_reserved
        if is_special or (isinstance(ip, ipaddress.IPv6Address) and (ip.scope_id or ip.ipv4_mapped)):
            raise ValueError(f"can't be {ip}: choose a free address in the nodes' subnet")
    if len(addresses) > VIPS_MAX:
        raise ValueError(f"has {len(addresses)} addresses, at most {VIPS_MAX} floating IPs are allowed")
    return tuple(map(str, addresses))


def parse_size(value: object) -> object:
    """Convert a Compose-style size such as "512MiB" or "4g" to bytes. Non-strings pass through."""
    try:
        return parse_size_bytes(value.strip()) if isinstance(value, str) else value
    except BadQuantity:
        raise ValueError('must be a number of bytes, or a size as in "512MiB" or "4g"') from None


class NamedDevice(NamedTuple):
    """A host device, such as a GPU, that is assigned to tasks individually."""

    id: str
    """The identifier used by services and the scheduler. Defaults to the name."""
    name: str
    """The path or CDI name passed to the container engine."""


def parse_devices(value: object) -> int | tuple[NamedDevice, ...]:
    """Parse a device count, or a list of absolute paths or CDI names with optional ids."""
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= DEVICES_MAX:
        return value

    # None marks an invalid entry. A value that is not a list counts as one invalid entry.
    devices = tuple(map(_parse_device, value)) if isinstance(value, list | tuple) else (None,)
    valid_devices = tuple(filter(None, devices))
    if len(valid_devices) < len(devices):
        raise ValueError(
            f"must be a device count from 0 to {DEVICES_MAX}, or a list of device names: paths like "
            '"/dev/ttyUSB0" or CDI names like "nvidia.com/gpu=0", or { name = "/dev/ttyUSB0", id = "left" }'
        )
    if len(valid_devices) > NAMED_DEVICES_MAX:
        raise ValueError(
            f"lists {len(valid_devices)} devices, at most {NAMED_DEVICES_MAX} named devices per kind are allowed"
        )
    if len({device.name for device in valid_devices}) < len(valid_devices):
        raise ValueError("lists the same device twice")
    if len({device.id for device in valid_devices}) < len(valid_devices):
        raise ValueError("gives two devices the same id")
    return valid_devices


def _parse_device(value: object) -> NamedDevice | None:
    """Parse one device entry. Return None if it is invalid."""
    match value:
        case NamedDevice():
            return value
        case str(name):
            device = NamedDevice(name, name)
        # `rest` collects a table's unknown keys, which make the entry invalid.
        case {"name": str(name), "id": str(id_), **rest} if not rest and re.fullmatch(DEVICE_ID_PATTERN, id_):
            device = NamedDevice(id_, name)
        case {"name": str(name), **rest} if not rest:
            device = NamedDevice(name, name)
        case _:
            return None
    absolute_path_pattern = r"/[^,:\s]+"
    return device if re.fullmatch(f"{absolute_path_pattern}|{CDI_NAME_PATTERN}", name) else None


def parse_duration(value: object) -> object:
    """Convert a duration such as "1m30s" or "3d" to seconds. Non-strings pass through."""
    try:
        return parse_duration_or_days_s(value) if isinstance(value, str) else value
    except BadQuantity as error:
        raise ValueError(str(error)) from None


def parse_path(value: object, info: ValidationInfo) -> Path:
    """Parse a path, expanding `~` and resolving it relative to the configuration file."""
    if not isinstance(value, str | Path) or not str(value) or "\0" in str(value):
        raise ValueError('must be a path in quotes, as in "/etc/swarmlet/file"')
    try:
        path = Path(value).expanduser()
    except RuntimeError as error:
        raise ValueError(f"can't be resolved: {error}") from None
    directory = info.context.get("directory") if isinstance(info.context, Mapping) else None
    return directory / path if isinstance(directory, Path) else path


def parse_socket(value: object, info: ValidationInfo) -> Path | None:
    """Parse a Unix socket path. An empty string means no socket."""
    return None if value is None or value == "" else parse_path(value, info)


def _check_name(value: str) -> str:
    if not re.fullmatch(NAME_PATTERN, value):
        raise ValueError(
            "must be 1 to 63 of a-z, 0-9, '-' and '_', beginning and ending with a letter or a digit, as in \"node1\""
        )
    return value


def _check_port_range(value: tuple[int, int]) -> tuple[int, int]:
    first_port, last_port = value
    if first_port > last_port:
        raise ValueError(f"ends before it begins: write [{last_port}, {first_port}]")
    return value


def _check_url(value: str) -> str:
    if not re.fullmatch(r"https://[^\s/]+/\S*", value) or len(value) > URL_LENGTH_MAX:
        raise ValueError('must be a URL, as in "https://acme.example.org/directory"')
    return value


def _check_public_url(value: str) -> str:
    """Accept an empty value, or an HTTP(S) URL that contains no credentials."""
    if not re.fullmatch(r"(https?://[^\s/@]+(/\S*)?)?", value) or len(value) > URL_LENGTH_MAX or has_credentials(value):
        raise ValueError(
            "must be an HTTP or HTTPS URL without a user or password or a token, since every node stores it"
        )
    return value


def _check_email(value: str) -> str:
    if not re.fullmatch(r"([^\s@]{1,64}@[^\s@]{1,255})?", value):
        raise ValueError('must be an email address, as in "ops@example.org"')
    return value


def _check_podman_socket(value: str) -> str:
    if not re.fullmatch(r"unix:///.+", value):
        raise ValueError('must be the absolute path of a Unix socket, as in "unix:///run/podman/podman.sock"')
    return value


def _check_host(value: str) -> str:
    if not (is_ip_address(value) or re.fullmatch(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*", value)):
        raise ValueError('must be an IP address or a host name in lower case, as in "swarm.example.org"')
    return value


def _check_host_pattern(value: str) -> str:
    if not re.fullmatch(r"(\*\.)?([a-z0-9_-]{1,63}\.){1,16}[a-z][a-z0-9-]{0,62}", value):
        raise ValueError('must be a host name or a wildcard in lower case, as in "example.org" or "*.example.org"')
    return value


def _check_window(value: str) -> str:
    parse_window(value)
    return value


HostName = Annotated[str, AfterValidator(_check_host)]
HostPattern = Annotated[str, AfterValidator(_check_host_pattern)]
PeerAddress = Annotated[Address, PlainValidator(lambda value: parse_address(value, PEER_PORT))]
ApiAddress = Annotated[Address, PlainValidator(lambda value: parse_address(value, API_PORT))]
AllowedAddress = Annotated[Address, PlainValidator(parse_allowed_address)]
IpAddress = Annotated[str, AfterValidator(_check_ip)]
Network = Annotated[str, AfterValidator(_check_network)]
Vips = Annotated[tuple[str, ...], PlainValidator(parse_floating_ips)]
AddressRange = Annotated[str, AfterValidator(_check_address_range)]
PortRange = Annotated[tuple[Port, Port], AfterValidator(_check_port_range)]
DurationS = Annotated[float, BeforeValidator(parse_duration)]
Devices = Annotated[int | tuple[NamedDevice, ...], PlainValidator(parse_devices)]
SizeBytes = Annotated[int, BeforeValidator(parse_size)]
FilePath = Annotated[Path, PlainValidator(parse_path)]
SocketPath = Annotated[Path | None, PlainValidator(parse_socket)]
Name = Annotated[str, AfterValidator(_check_name)]
Zone = Annotated[str, AfterValidator(lambda value: _check_name(value) if value else "")]
RuntimeKind = Literal["podman", "process"]
Url = Annotated[str, AfterValidator(_check_url)]
PublicUrl = Annotated[str, AfterValidator(_check_public_url)]
PublicHttpsUrl = Annotated[Url, AfterValidator(_check_public_url)]
Email = Annotated[str, AfterValidator(_check_email)]
MaintenanceWindow = Annotated[str, AfterValidator(_check_window)]
PodmanSocket = Annotated[str, AfterValidator(_check_podman_socket)]


def format_toml_value(value: Any) -> str:
    """Format a value in TOML syntax."""
    match value:
        case None:
            return '""'
        case bool():
            return "true" if value else "false"
        case Address() | Path() | str():
            return json.dumps(str(value), ensure_ascii=False)
        case Mapping():
            inside = ", ".join(
                f"{_format_toml_key(str(key))} = {format_toml_value(item)}" for key, item in value.items()
            )
            return f"{{ {inside} }}" if inside else "{}"
        case list() | tuple():
            return "[" + ", ".join(format_toml_value(item) for item in value) + "]"
        case _:
            return str(value)


def _format_toml_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else json.dumps(key, ensure_ascii=False)
