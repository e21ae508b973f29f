"""A value with which Docker would restrict a service, or keep its data, is never merely ignored."""

import pytest

from tests.compose.compose_builders import a_file, parse, parse_error

ICC = "com.docker.network.bridge.enable_icc"
MTU = "com.docker.network.driver.mtu"
BINDING = "com.docker.network.bridge.host_binding_ipv4"


@pytest.mark.parametrize(
    ("keys", "rest", "key_path"),
    [
        ("deploy: {x-swarmlet: {allow_from: [web]}}", "", "services.web.deploy.x-swarmlet"),
        ("healthcheck: {x-swarmelt: {allow_from: [web]}}", "", "services.web.healthcheck.x-swarmelt"),
        ("develop: {x-swarmlet: {allow_from: [web]}}", "", "services.web.develop.x-swarmlet"),
        ("logging: {options: {x-swarmlet: {allow_from: [web]}}}", "", "services.web.logging.options.x-swarmlet"),
        ("", "networks: {back: {x-swarmlet: {internal: true}}}", "networks.back.x-swarmlet"),
        ("", "volumes: {data: {labels: {x-swarmlet: {replicas: 2}}}}", "volumes.data.labels.x-swarmlet"),
        ("network_mode: vpn_net", "", "services.web.network_mode"),
        ("network_mode: 'service:'", "", "services.web.network_mode"),
        ("network_mode: host\nports: ['127.0.0.1:80:80']", "", "services.web.ports[0]"),
        ("runtime: runsc", "", "services.web.runtime"),
        ("build: {network: none}", "", "services.web.build.network"),
        (
            "volumes: [{type: bind, source: /a, target: /a, bind: {recursive: disabled}}]",
            "",
            "services.web.volumes[0].bind.recursive",
        ),
        ("volumes: ['data:/data']\ntmpfs: /data", "volumes: {data: }", "services.web.tmpfs"),
        ("tmpfs: '/keys:uid=7,mode=700'", "", "services.web.tmpfs"),
        ("", "networks: {back: {driver: 'null'}}", "networks.back.driver"),
        ("", f"networks: {{back: {{driver_opts: {{{ICC}: 'false'}}}}}}", f"networks.back.driver_opts.{ICC}"),
        ("", f"networks: {{back: {{driver_opts: {{{BINDING}: 127.0.0.1}}}}}}", f"networks.back.driver_opts.{BINDING}"),
        ("", "networks: {back: {external: true, name: none}}", "networks.back"),
    ],
)
def test_restriction_that_would_be_dropped_is_an_error(keys: str, rest: str, key_path: str) -> None:
    error = parse_error(a_file(keys, rest))

    assert (error.key_path, error.others) == (key_path, ())


@pytest.mark.parametrize(
    ("keys", "rest"),
    [
        ("deploy: {x-notes: {a: b}}\nnetwork_mode: default\nruntime: nvidia\nbuild: {network: host}", ""),
        ("network_mode: host\nports: ['0.0.0.0:80:80']", ""),
        ("volumes: [{type: bind, source: /a, target: /a, bind: {recursive: enabled}}]", ""),
        ("tmpfs: ['/a:uid=7', '/b:uid=7,mode=1777', '/c:mode=700']", ""),
        ("user: '7'\ntmpfs: '/keys:uid=7,mode=700'", ""),
        (
            "",
            f"networks: {{back: {{driver: bridge, driver_opts: {{{ICC}: true, {MTU}: 1400}}}}}}",
        ),
    ],
)
def test_ignored_value_that_restricts_nothing_is_accepted(keys: str, rest: str) -> None:
    assert parse(a_file(keys, rest)).errors == ()


def test_included_file_does_not_lose_its_settings_to_those_of_the_including_one() -> None:
    included = "services: {db: {image: x}}\nx-swarmlet: {auto_update: 'off'}"

    error = parse_error(
        a_file(rest="include: [db.yaml]\nx-swarmlet: {auto_update: minor}"), files={"db.yaml": included}
    )

    assert (error.place.filename, error.key_path) == ("db.yaml", "x-swarmlet")
