"""Every field of a service's spec is translated or noted: changing it must change the export.

If a new field fails here, handle it in the export. If it has an effect only beside other settings, or is a collection,
also set it in `SERVICES`.
"""

import re
from collections.abc import Iterator
from enum import Enum
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel

from swarmlet.features.kubernetes.core import export_to_kubernetes
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.model.image_facts import ImageFacts
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.spec import HealthCheck, ServiceSpec, StackSpec, TcpProbe

NOTED_AS_A_WHOLE = {
    *(
        "BackendTls",
        "BackupPolicy",
        "Canary",
        "ForwardAuth",
        "PathRewrite",
        "RegexRedirect",
        "RequestRateLimit",
        "Ulimit",
    )
}
WITHOUT_EFFECT = {
    "ServiceSpec.written_image": "only admission reads it",
    "ServiceSpec.pull_refresh_s": "only a deploy reads it",
    "ServiceSpec.auto_update": "only the search for updates reads it",
    "Placement.architectures": "is derived from the image, which Kubernetes does not schedule by",
    "HttpPolicy.original_hosts": "only redirects and forward authentication use it, and those are noted",
    "HttpRoute.source_host": "only pairs the route of a copy with that of its original",
    "HttpRoute.is_path_private": "only hides the path in swarmlet's own views",
    "TaskTemplate.salt": "is part of the revision",
    "TaskTemplate.linked_revisions": "is part of the revision",
    "TaskTemplate.lease_s": "Kubernetes has no leases for pods",
    "Mount.seed_value": "the volume's files are copied or noted",
    "CommandProbe.kind": "is constant",
    "HttpProbe.kind": "is constant",
    "TcpProbe.kind": "is constant",
    "Device.permissions": "the device is noted as inaccessible",
    "VolumeOptions.sync_interval_s": "replication is noted",
    "VolumeOptions.is_left_out_of_backups": "an export makes no backups",
    "VolumeOptions.has_snapshots": "an export takes no snapshots",
    "VolumeOptions.snapshot_interval_s": "btrfs is noted",
    "VolumeOptions.keep_snapshots_s": "btrfs is noted",
    "ServiceSpec.unlisted_networks": "a Service is found only in its own namespace",
    "VolumeOptions.max_lag_s": "replication is noted",
    "VolumeOptions.confirms_writes": "replication is noted",
    "VolumeOptions.lease_s": "replication is noted",
}
REWRITE = {"pattern": "a", "replacement": "b"}
MIDDLEWARE = {
    "allow_from": ["192.0.2.0/24"], "rate": {"requests_per_s": 1, "burst": 1},
    "users": {"a": "b"}, "forward_auth": [{"service": "a.b", "port": 1}],
    "request_headers": {"a": "b"}, "response_headers": {"a": "b"},
}  # fmt: skip
CONSTRAINT = {"attribute": "node.labels.a", "value": "b"}
SERVICES: list[dict[str, Any]] = [
    {
        "template": {"image": "x", "image_health_check": {"enabled": True}, "cap_drop": ["ALL"]},
        "ingress": [{"port": 80, "policy": {}}], "middlewares": {"m": {**MIDDLEWARE, "is_default": True}},
        "replicas": 4, "rollout": {"rollback": {}, "canary": {"steps": [10]}},
    },
    {
        "template": {
            "image": "x", "entrypoint": ["a"], "command": ["b"], "environment": {"A": "b"}, "labels": {"a": "b"},
            "ports": [{"target": 1, "published": None, "choice": [8, 9]}], "exposed_ports": [{"target": 2}],
            "proxy_protocol": [1], "scraped_ports": [3], "ingress_ports": [4], "cap_add": ["BPF"], "cap_drop": ["KILL"],
            "health_check": {"probe": {"kind": "command", "argv": ["a"]}},
            "readiness": {"probe": {"kind": "http", "port": 1}},
            "reservations": {"devices": {"gpu": 1}, "device_ids": {"gpu": ["a"]}},
            "mounts": [
                {"kind": "volume", "source": "v", "target": "/v"}, {"kind": "volume", "source": "w", "target": "/w"},
                {"kind": "volume", "source": "n", "target": "/n", "driver_options": {"type": "nfs"}},
                {"kind": "bind", "source": "/srv", "target": "/b", "propagation": "rslave"},
                {"kind": "volume", "target": "/a"},
                {"kind": "tmpfs", "target": "/t"}, {"kind": "tmpfs", "target": "/u", "options": ["noexec"]},
            ],
            "files": [
                {"target": "/f", "content_base64": "", "mode": 0o440},
                {"target": "/d", "content_base64": "", "is_directory": True},
            ],
            "options": {
                "extra_hosts": ["a:10.0.0.1"], "dns": ["10.0.0.1"], "dns_search": ["a"], "dns_options": ["a"],
                "host_namespaces": ["pid"], "ulimits": [{"name": "nofile", "soft": 1, "hard": 1}],
                "sysctls": {"a": "b"}, "devices": [{"source": "/dev/a", "target": "/dev/a"}], "group_add": ["1"],
                "annotations": {"a": "b"}, "security": {"selinux": ["type:a"], "mask": ["/a"], "unmask": ["/b"]},
            },
        },
        "depends_on": {"db": "service_started"}, "optional_dependencies": ["db"], "restarts_with": ["db"],
        "networks": {"n": ["a"]}, "links": {"b": "web"}, "allow_to_nodes": [1], "fixed_addresses": {"n": "10.0.0.1"},
        "port_names": {"_a._tcp": 1}, "volume_mode": "per-replica", "balancing": {"prefer": "node"},
        "host_mode_ports": [{"target": 1, "published": 1}],
        "volume_options": {"v": {"backup": {"schedule": "@daily"}}},
        "ingress": [
            {"port": 80, "policy": {**MIDDLEWARE, "middlewares": ["m"]}},
            {"port": 80, "path": "/old", "policy": {"regex_redirects": [REWRITE], "rewrites": [REWRITE]}},
            {"port": 81, "path": "/tls", "policy": {"backend_tls": {"server_name": "a"}}},
        ],
        "placement": {
            "constraints": [CONSTRAINT], "spread": ["a"], "preferences": [{"constraint": CONSTRAINT}],
            "tolerations": [{"key": "a", "value": "b", "effect": "no-execute"}],
            "affinities": [{"service": "shop.db", "required": False}],
        },
        "autoscale": {
            "replicas_max": 3, "metrics": [{"port": 3, "name": "a", "labels": {"a": "b"}, "target_average": 1}]
        },
    },
    {
        "template": {"image": "x", "readiness": {"probe": {"kind": "tcp", "port": 1}}, "options": {"privileged": True}},
        "allow_from": [{"service": "shop.web", "ports": [1]}, {"network": "shop_default"}],
        "job": {"schedule": "@daily", "completions": 20},
    },
]  # fmt: skip
FACTS = ClusterFacts({"x": ImageFacts(health_check=HealthCheck(probe=TcpProbe(port=1)))})


def list_fields(annotation: Any) -> Iterator[str]:
    for argument in get_args(annotation):
        yield from list_fields(argument)
    if hasattr(annotation, "model_fields") and annotation.__name__ not in {*NOTED_AS_A_WHOLE, "Annotated"}:
        for name, field in annotation.model_fields.items():
            yield f"{annotation.__name__}.{name}"
            yield from list_fields(field.annotation)


def list_alternatives(value: Any, annotation: Any) -> list[Any]:
    match value:
        case _ if get_origin(annotation) is Literal:
            return list(get_args(annotation))
        case Enum() if type(None) not in get_args(annotation):
            return list(type(value))
        case bool():
            return [not value]
        case int() | float():
            return [value + 7]
        case None:
            return [7] if re.search(r"\b(int|float)\b", str(annotation)) and "tuple" not in str(annotation) else []
        case _ if type(None) in get_args(annotation):
            return [None]
        case BaseModel():
            return []
    return ["abcd"] if isinstance(value, str) else [type(value)()]


def mutate(value: Any) -> Iterator[tuple[list[str], Any]]:
    """Yield copies of a value that differ in one field, each with the fields that lead to it."""
    if isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            current = getattr(value, name)
            own = ((list[str](), other) for other in list_alternatives(current, field.annotation))
            for path, other in (*own, *mutate(current)):
                yield [f"{type(value).__name__}.{name}", *path], value.model_copy(update={name: other})
    elif isinstance(value, dict):
        yield from ((path, value | {key: other}) for key in value for path, other in mutate(value[key]))
    elif isinstance(value, tuple):
        yield from ((path, tuple(items.values())) for path, items in mutate(dict(enumerate(value))))


def render(spec: ServiceSpec) -> str:
    dependency = ServiceSpec(name="db", template={"image": "db"})
    stack = StackSpec(name="shop", services={spec.name: spec, "db": dependency})
    found = export_to_kubernetes(stack, ExportOptions(allow_unprotected=True), FACTS)
    return re.sub(r"revision': '\w+'", "", repr(found))


def test_every_field_changes_the_objects_or_the_notes() -> None:
    ignored = set(list_fields(ServiceSpec))

    for spec in (ServiceSpec(name="web", **fields) for fields in SERVICES):
        original = render(spec)
        for path, changed in mutate(spec):
            if ignored.intersection(path) and render(changed) != original:
                ignored -= set(path)

    assert ignored == WITHOUT_EFFECT.keys()
