"""Backward compatibility: revisions and encoded templates stay the same as in older agents."""

from swarmlet.model.frozen import decode, encode
from swarmlet.model.service.container import ContainerOptions
from swarmlet.model.spec import ALL_DEVICES, TaskTemplate
from tests.compose.compose_builders import parse

STACK = """
services:
  web:
    image: docker.io/library/nginx:1.27
    command: [nginx, -g, daemon off;]
    environment: {B: "2", A: "1"}
    labels: [tier=front]
    ports: ["8080:80"]
    volumes: ["data:/data", "/etc/ssl:/etc/ssl:ro"]
    tmpfs: /run:size=64m
    user: "1000"
    read_only: true
    cap_drop: [ALL]
    restart: on-failure:3
    stop_grace_period: 5s
    healthcheck: {test: [CMD, "true"], interval: 5s}
    deploy: {replicas: 2, resources: {limits: {cpus: 0.5, memory: 64m, pids: 50}, reservations: {memory: 32m}}}
  plain: {image: busybox}
  unchecked: {image: busybox, healthcheck: {disable: true}}
volumes: {data: }
"""
PLAIN = b"\x81\xa5image\xa7busybox"


def test_revisions_are_stable_across_releases() -> None:
    services = parse(STACK).spec.services

    # These are the revisions of version 2. An upgrade must not change them, since that would replace tasks.
    assert services["web"].template.revision() == "25404feed950"
    assert services["unchecked"].template.revision() == "3d48f70da9fe"


def test_image_health_check_is_enabled_only_by_a_new_revision() -> None:
    """After an upgrade, running tasks stay unchecked until the next deploy replaces them."""
    plain = parse(STACK).spec.services["plain"].template

    assert plain.image_health_check.enabled
    assert not decode(TaskTemplate, PLAIN).image_health_check.enabled


def test_old_stored_template_round_trips_unchanged() -> None:
    template = decode(TaskTemplate, PLAIN)

    assert template == TaskTemplate(image="busybox")
    assert encode(template) == PLAIN


def test_mapping_order_does_not_affect_the_revision() -> None:
    one = TaskTemplate(
        image="x", options=ContainerOptions(sysctls={"net.a": "1", "net.b": "2"}, annotations={"a": "1"})
    )
    other = TaskTemplate(
        image="x", options=ContainerOptions(annotations={"a": "1"}, sysctls={"net.b": "2", "net.a": "1"})
    )

    assert one.revision() == other.revision() != TaskTemplate(image="x").revision()


RESOLVED = """
name: shop
services:
  web:
    command: null
    entrypoint: null
    deploy: {resources: {reservations: {devices: [{capabilities: [gpu], driver: nvidia, count: -1}]}}, placement: {}}
    environment: {PRICE: 5$$, UNSET: null}
    image: nginx
    networks: {default: null, proxy: null}
    ports: [{mode: ingress, target: 80, published: "8080", protocol: tcp}]
    volumes: [{type: volume, source: data, target: /data, volume: {}}]
networks: {default: {name: shop_default, ipam: {}}, proxy: {name: proxy, ipam: {}, external: true}}
volumes: {data: {name: shop_data}}
"""


def test_docker_compose_config_output_is_accepted() -> None:
    template = parse(RESOLVED).spec.services["web"].template

    assert template.environment == {"PRICE": "5$"}
    assert template.reservations.devices == {"gpu": ALL_DEVICES}
    assert template.mounts[0].source == "shop_data"
