"""Parsing placement settings and device reservations for the scheduler."""

import pytest

from swarmlet.model.service.placement import (
    Constraint,
    NodePreference,
    Placement,
    PlacementStrategy,
    ServiceAffinity,
    TaintEffect,
    Toleration,
)
from swarmlet.model.spec import ALL_DEVICES
from tests.compose.compose_builders import parse

FILE = """
services:
  db: {image: x}
  web:
    image: x
    platform: linux/arm64
    gpus: [{count: 1}]
    deploy:
      placement:
        constraints: [node.labels.disk==ssd, "engine.labels.rack != a", node.role == manager]
        preferences: [{spread: node.labels.zone}, {spread: engine.labels.rack}]
        max_replicas_per_node: 2
      resources:
        reservations:
          devices: [{capabilities: [tpu, compute], count: 2}]
          generic_resources: [{discrete_resource_spec: {kind: licence, value: 1}}]
    x-swarmlet:
      priority: -5
      placement:
        strategy: binpack
        affinity:
          - service: db
          - {node: node.labels.disk==nvme}
        anti_affinity:
          - {service: other.web, per: node.labels.zone, required: false}
          - {service: web}
      tolerations:
        - {key: gpu, value: "yes", effect: no-execute}
        - {key: disk}
"""


def test_all_placement_keys_are_parsed() -> None:
    web = parse(FILE).spec.services["web"]

    assert web.priority == -5
    assert web.template.reservations.devices == {"gpu": 1, "licence": 1, "tpu": 2}
    assert web.placement == Placement(
        constraints=(
            Constraint(attribute="node.labels.disk", value="ssd"),
            Constraint(attribute="node.labels.rack", value="a", equal=False),
            Constraint(attribute="node.role", value="manager"),
        ),
        platform="linux/arm64",
        spread=("node.labels.zone", "node.labels.rack"),
        per_node_max=2,
        tolerations=(
            Toleration(key="gpu", value="yes", effect=TaintEffect.NO_EXECUTE),
            Toleration(key="disk"),
        ),
        affinities=(
            ServiceAffinity(service="shop.db"),
            ServiceAffinity(service="other.web", anti=True, per="node.labels.zone", required=False),
            ServiceAffinity(service="shop.web", anti=True),
        ),
        preferences=(NodePreference(constraint=Constraint(attribute="node.labels.disk", value="nvme")),),
        strategy=PlacementStrategy.BINPACK,
    )


def test_placement_does_not_affect_the_task_template() -> None:
    with_placement, without = parse(FILE), parse(FILE.replace("node.labels.disk==ssd", "node.labels.disk==hdd"))

    assert with_placement.spec.services["web"].template == without.spec.services["web"].template


def _reserved(*devices: str) -> str:
    return f"deploy: {{resources: {{reservations: {{devices: [{', '.join(devices)}]}}}}}}"


@pytest.mark.parametrize(
    ("keys", "devices"),
    [
        ("gpus: all", {"gpu": ALL_DEVICES}),
        ("gpus: [{driver: nvidia}]", {"gpu": ALL_DEVICES}),
        (_reserved("{capabilities: [gpu]}"), {"gpu": ALL_DEVICES}),
        (_reserved("{capabilities: [gpu], count: all}", "{capabilities: [gpu], count: 1}"), {"gpu": ALL_DEVICES}),
        (_reserved("{capabilities: [gpu], count: 2}", "{capabilities: [gpu], count: 1}"), {"gpu": 3}),
    ],
)
def test_device_request_without_a_count_means_all_devices(keys: str, devices: dict[str, int]) -> None:
    web = parse(f"services:\n  web:\n    image: x\n    {keys}\n").spec.services["web"]

    assert web.template.reservations.devices == devices
    assert web.template.reservations.device_ids == {}


@pytest.mark.parametrize(
    ("keys", "devices", "ids"),
    [
        ("gpus: [{device_ids: ['0', 3]}]", {"gpu": 2}, {"gpu": ("0", "3")}),
        (_reserved("{capabilities: [gpu], device_ids: [nvidia.com/gpu=1]}", "{capabilities: [gpu], count: 1}"),
         {"gpu": 2}, {"gpu": ("nvidia.com/gpu=1",)}),
    ],
)  # fmt: skip
def test_devices_can_be_requested_by_id(keys: str, devices: dict[str, int], ids: dict[str, object]) -> None:
    web = parse(f"services:\n  web:\n    image: x\n    {keys}\n").spec.services["web"]

    assert web.template.reservations.devices == devices
    assert web.template.reservations.device_ids == ids
