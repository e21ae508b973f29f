"""Parsing the stack's `x-swarmlet.survive`: which volumes get a replica, and which are refused."""

import pytest

from swarmlet.model.spec import ServiceSpec
from tests.compose.compose_builders import a_file, a_project_without_content, a_service, parse, parse_error

SURVIVE = "\nx-swarmlet: {survive: server}"
DATA = "volumes: [data:/data]\n"


def count_copies(spec: ServiceSpec) -> dict[str, int]:
    return {source: options.replicas for source, options in spec.volume_options.items()}


def test_named_anonymous_and_relative_volumes_get_a_replica() -> None:
    text = a_file("volumes: [data:/data, /cache, ./uploads:/uploads]", "volumes: {data: }" + SURVIVE)

    spec = parse(text, **a_project_without_content()).spec.services["web"]

    assert count_copies(spec) == {mount.source: 2 for mount in spec.template.mounts if mount.source}
    assert (len(spec.volume_options), spec.replicates_anonymous_volumes) == (2, True)


def test_off_is_the_same_as_no_key() -> None:
    volumes = "volumes: {data: }"

    assert a_service(DATA, rest=volumes + "\nx-swarmlet: {survive: 'off'}") == a_service(DATA, rest=volumes)


@pytest.mark.parametrize(("replicas", "is_replicated"), [(1, False), (3, True)])
def test_volume_keeps_its_own_number_of_copies(replicas: int, is_replicated: bool) -> None:
    spec = a_service(DATA, rest=f"volumes: {{data: {{x-swarmlet: {{replicas: {replicas}}}}}}}" + SURVIVE)

    assert (count_copies(spec), spec.replicates_anonymous_volumes) == ({"shop_data": replicas}, is_replicated)


def test_other_settings_of_a_volume_apply_without_a_warning() -> None:
    spec = a_service(DATA, rest="volumes: {data: {x-swarmlet: {sync_interval: 2s}}}" + SURVIVE)

    options = spec.volume_options["shop_data"]
    assert (options.replicas, options.sync_interval_s) == (2, 2)


@pytest.mark.parametrize(
    ("keys", "volume"),
    [
        ("deploy: {mode: global}", ""),
        ("x-swarmlet: {pin_to_data: false}", ""),
        ("", "{external: true}"),
        ("", "{driver_opts: {type: nfs, device: ':/export', o: addr=10.0.0.5}}"),
    ],
)
def test_data_that_the_stack_does_not_keep_on_one_node_is_left_alone(keys: str, volume: str) -> None:
    assert count_copies(a_service(DATA + keys, rest=f"volumes: {{data: {volume}}}" + SURVIVE)) == {}


@pytest.mark.parametrize("mount", ["/srv/data:/data", "bound:/data"])
def test_written_host_path_is_refused(mount: str) -> None:
    volumes = "volumes: {bound: {driver_opts: {type: none, o: bind, device: /srv/data}}}"

    error = parse_error(a_file(f"volumes: [{mount}]", volumes + SURVIVE))

    assert "which 'survive: server' cannot replicate" in str(error)
    assert error.place.line == 4


@pytest.mark.parametrize("keys", ["volumes: [/srv/a:/a:ro]", "volumes: [/srv/a:/a]\nx-swarmlet: {pin_to_data: false}"])
def test_host_path_without_lasting_writes_is_accepted(keys: str) -> None:
    assert count_copies(a_service(keys, rest=SURVIVE)) == {}


def test_init_service_keeps_no_replica_of_its_image_s_volume() -> None:
    keys = "depends_on: {migrate: {condition: service_completed_successfully}}"

    services = parse(a_file(keys) + "  migrate: {image: postgres}" + SURVIVE).spec.services

    assert [services[name].replicates_anonymous_volumes for name in ("web", "migrate")] == [True, False]
