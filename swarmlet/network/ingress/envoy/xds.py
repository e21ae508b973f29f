"""The envelope of Envoy's configuration: discovery responses in files, and the bootstrap that names them. Pure.

Paths are relative to Envoy's own directory. https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

Message = dict[str, Any]
"""A protocol buffer of Envoy's API, as JSON has it."""

ADMIN_SOCKET = "admin.sock"
RUNTIME = {"re2.max_program_size.error_level": 100_000, "envoy.reloadable_features.strict_chunk_parsing": True}


class Subscription(NamedTuple):
    file: str
    stat: str
    """Shows the version that Envoy has accepted."""
    is_read_from_start: bool = True
    """Routes are not read, and have no statistics, before a listener uses them."""

    @property
    def source(self) -> Message:
        return {"path_config_source": {"path": f"./{self.file}"}}


CLUSTERS = Subscription("clusters.json", "cluster_manager.cds.version_text")
LISTENERS = Subscription("listeners.json", "listener_manager.lds.version_text")
CONNECTIONS = "listener.ingress.downstream_cx_active"


def routes_of(scheme: str) -> Subscription:
    return Subscription(f"{scheme}.json", f"http.ingress.rds.{scheme}.version_text", is_read_from_start=False)


def typed(kind: str, /, **fields: Any) -> Message:
    return {"@type": f"type.googleapis.com/envoy.{kind}", **fields}


def extension(kind: str, /, **fields: Any) -> Message:
    """Envoy finds an extension by the type of its configuration."""
    return {"name": kind, "typed_config": typed(f"extensions.{kind}", **fields)}


def http1_options(**fields: Any) -> Message:
    """Names of fields keep their case, as with the embedded engine: some programs depend on it."""
    as_written = extension(
        "http.header_formatters.preserve_case.v3.PreserveCaseFormatterConfig",
        formatter_type_on_envoy_headers="PROPER_CASE",
    )
    return {"enable_trailers": True, "header_key_format": {"stateful_formatter": as_written}, **fields}


def duration(seconds: float) -> str:
    return f"{seconds:.3f}s"


def response(version: str, resources: Sequence[Message]) -> bytes:
    return msgspec.json.encode({"version_info": version, "resources": resources})


def unless_off(switch: str) -> Message:
    """For a route's match. `switch`: a key of Envoy's runtime."""
    return {"runtime_fraction": {"runtime_key": switch, "default_value": {"numerator": 100}}}


def bootstrap(connections_max: int) -> Message:
    limit = extension(
        "resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
        max_active_downstream_connections=connections_max,
    ) | {"name": "envoy.resource_monitors.global_downstream_max_connections"}
    # All other statistics would cost 10 KB a cluster, and nobody reads them.
    prefixes = "cluster_manager.", "listener_manager.", "http.ingress.", "server.", CONNECTIONS
    counted = [{"prefix": each} for each in prefixes]
    switched = {"name": "switches", "admin_layer": {}}
    return {
        "node": {"id": "ingress", "cluster": "swarmlet"},
        "admin": {"address": {"pipe": {"path": ADMIN_SOCKET}}, "ignore_global_conn_limit": True},
        "dynamic_resources": {"cds_config": CLUSTERS.source, "lds_config": LISTENERS.source},
        "overload_manager": {"resource_monitors": [limit]},
        "stats_config": {"stats_matcher": {"inclusion_list": {"patterns": counted}}},
        "layered_runtime": {"layers": [{"name": "own", "static_layer": RUNTIME}, switched]},
    }
