"""Reach containers of rootless Podman, whose bridge is in a separate network namespace.

- The engine forwards a free port on 127.0.0.1 to each container port. These are the task's endpoints, and a label
  records them for the next agent.
- The forwarder accepts connections even if nothing listens behind it, so probes check the container's own namespace.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import NetworkMode
from swarmlet.node.runtime.interface import LOOPBACK, ContainerFailed, ContainerSpec, target_ports
from swarmlet.node.runtime.listeners import free_ports, read_proc_listeners

FORWARDS_LABEL = "io.swarmlet.forwards"


def add_port_forwards(payload: dict[str, Any], spec: ContainerSpec) -> dict[str, Any]:
    """Add loopback port forwards to a container payload. Raises `ContainerFailed` and `OSError`."""
    template = spec.template
    if template.options.network is not NetworkMode.BRIDGE:
        return payload
    exposed_ports = [port.target for port in template.exposed_ports]
    ports = free_ports(dict.fromkeys((*target_ports(template), *exposed_ports)))
    if ports and spec.pod:
        raise ContainerFailed("a rootless node can't reach the ports of a pod: remove 'pod', or use another node")
    mappings = [
        {"host_ip": LOOPBACK, "host_port": port, "container_port": target, "protocol": "tcp,udp"}
        for target, port in ports.items()
    ]
    return {**payload, "portmappings": mappings, "labels": {**payload["labels"], FORWARDS_LABEL: json.dumps(ports)}}


def forwarded_endpoints(labels: Mapping[str, str]) -> tuple[Endpoint, ...] | None:
    """Return the forwarded endpoints recorded in a container's labels, or None if it is reached directly."""
    if not labels.get(FORWARDS_LABEL):
        return None
    ports = json.loads(labels[FORWARDS_LABEL])
    return tuple(Endpoint(target_port=int(target), host=LOOPBACK, port=port) for target, port in ports.items())


def is_listening_in_namespace(pid: int, port: int) -> bool:
    """Return whether `port` is listening in a process's network namespace. Blocks."""
    tables = [Path(f"/proc/{pid}/net", table) for table in ("tcp", "tcp6")]
    return any(listener.port == port for listener in read_proc_listeners(tables))
