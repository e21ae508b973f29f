"""How a node reaches the containers of an engine without root, whose bridge is in a network namespace of its own.

Rules:
- The engine forwards a free port of 127.0.0.1 to each port of a container. These are the task's endpoints, and a label
  has them for the next agent.
- The forwarder takes connections also while nothing listens behind it. So a probe asks the container's own network.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import NetworkMode
from swarmlet.node.runtime.interface import LOOPBACK, ContainerFailed, ContainerSpec, target_ports
from swarmlet.node.runtime.listeners import free_ports, read_from

FORWARDS_LABEL = "io.swarmlet.forwards"


def with_forwards(payload: dict[str, Any], spec: ContainerSpec) -> dict[str, Any]:
    """Raises `ContainerFailed` and `OSError`."""
    template = spec.template
    if template.options.network is not NetworkMode.BRIDGE:
        return payload
    ports = free_ports(dict.fromkeys((*target_ports(template), *(each.target for each in template.exposed_ports))))
    if ports and spec.pod:
        raise ContainerFailed("a node without root can't reach the ports of a pod: remove 'pod', or use another node")
    mappings = [
        {"host_ip": LOOPBACK, "host_port": port, "container_port": target, "protocol": "tcp,udp"}
        for target, port in ports.items()
    ]
    return {**payload, "portmappings": mappings, "labels": {**payload["labels"], FORWARDS_LABEL: json.dumps(ports)}}


def forwarded_endpoints(labels: Mapping[str, str]) -> tuple[Endpoint, ...] | None:
    """None for a container that its node reaches at its own address."""
    if not labels.get(FORWARDS_LABEL):
        return None
    ports = json.loads(labels[FORWARDS_LABEL])
    return tuple(Endpoint(target_port=int(target), host=LOOPBACK, port=port) for target, port in ports.items())


def listens_inside(pid: int, port: int) -> bool:
    """In the network of that process. Blocks."""
    return any(each.port == port for each in read_from(Path(f"/proc/{pid}/net", table) for table in ("tcp", "tcp6")))
