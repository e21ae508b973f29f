"""Many small stacks on one host: each has a web server with a volume, and one or two services beside it."""

import json
from typing import Any

from lab import image
from lab.cluster import Cluster

FIRST_PORT = 9000
CONVERGED_WITHIN_S = 600.0
BATCH = 5


def name_stack(number: int) -> str:
    return f"app{number}"


def list_services(number: int) -> list[str]:
    """Return the names of a stack's services. Five stacks have twelve."""
    return ["web", "cache", "worker"] if number % 5 < 2 else ["web", "cache"]


def build_stack(number: int, version: int = 1) -> dict[str, Any]:
    common = {"image": image.NAME, "pull_policy": "never", "init": True, "restart": "always", "command": ["web"]}
    services: dict[str, Any] = dict.fromkeys(list_services(number), common)
    services["web"] = {
        **common,
        "environment": {"VERSION": str(version)},
        "ports": [f"{FIRST_PORT + number}:8080"],
        "volumes": ["files:/www/files"],
        "x-swarmlet": {"health": {"http": {"port": 8080, "path": "/"}}},
    }
    return {"services": services, "volumes": {"files": {"x-swarmlet": {"backup": False}}}}


def deploy_stacks(lab: Cluster, numbers: range) -> None:
    """Deploy stacks, a few at a time, and wait until they are healthy."""
    for start in range(0, len(numbers), BATCH):
        batch = numbers[start : start + BATCH]
        for number in batch:
            lab.deploy(name_stack(number), json.dumps(build_stack(number)))
        for number in batch:
            lab.wait_converged(name_stack(number), CONVERGED_WITHIN_S)
