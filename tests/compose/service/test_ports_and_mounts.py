"""Published ports and mounts, in short and long forms."""

import pytest

from swarmlet.model.spec import Mount, MountKind, PublishedPort
from tests.compose.compose_builders import a_file, a_service, a_template, parse, parse_error, parse_warnings


def ports(*triples: tuple[str, int, int]) -> tuple[PublishedPort, ...]:
    return tuple(
        PublishedPort(host_address=host, published=published, target=target) for host, published, target in triples
    )


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("8080:80", ports(("", 8080, 80))),
        ("8080:80/tcp", ports(("", 8080, 80))),
        ("127.0.0.1:8080:80", ports(("127.0.0.1", 8080, 80))),
        ("[::1]:8080:80", ports(("::1", 8080, 80))),
        ("'::1:8080:80'", ports(("::1", 8080, 80))),
        ("9000-9001:80-81", ports(("", 9000, 80), ("", 9001, 81))),
        ("127.0.0.1:9000-9001:80-81", ports(("127.0.0.1", 9000, 80), ("127.0.0.1", 9001, 81))),
        ("{target: 80, published: 8080}", ports(("", 8080, 80))),
        (
            "{target: 80, published: '8080', host_ip: 10.0.0.1, protocol: tcp, mode: ingress}",
            ports(("10.0.0.1", 8080, 80)),
        ),
    ],
)
def test_port_forms_are_parsed(written: str, expected: tuple[PublishedPort, ...]) -> None:
    quoted = written if written[0] in "{'" else f"'{written}'"

    assert a_template(f"ports:\n  - {quoted}").ports == expected


def test_tmpfs_options_are_parsed() -> None:
    text = a_file("user: '7'\ntmpfs: '/run:size=16m,mode=755,uid=7,gid=7,noexec'")

    (mount,) = parse(text).spec.services["web"].template.mounts

    assert mount == Mount(
        kind=MountKind.TMPFS, target="/run", size_bytes=16 << 20, mode=0o755, options=("uid=7", "gid=7", "noexec")
    )


def test_later_of_two_mounts_at_one_path_wins_as_in_compose() -> None:
    parsed = parse(a_file("volumes: ['/a:/data', '/b:/data/']\nports: ['80:80', '80:80/tcp']"))

    template = parsed.spec.services["web"].template
    assert ([mount.source for mount in template.mounts], len(template.ports)) == (["/b"], 1)
    assert "overrides the item in line 4" in str(parsed.warnings[0])


def test_nfs_volume_is_not_node_local_data() -> None:
    share = "volumes: {share: {driver_opts: {type: nfs, o: 'addr=10.0.0.5,rw', device: ':/data'}}}\n"

    (mount,) = a_template("volumes: ['share:/data']", rest=share).mounts

    assert mount.driver_options == {"device": ":/data", "o": "addr=10.0.0.5,rw", "type": "nfs"}
    assert not mount.has_node_local_data


@pytest.mark.parametrize(
    ("device", "path"), [("./data", "/srv/shop/data"), ("data", "/srv/shop/data"), ("/data", "/data")]
)
def test_bind_volume_path_is_resolved_against_the_compose_file(device: str, path: str) -> None:
    options = f"{{type: none, o: 'bind,ro', device: '{device}'}}"
    text = a_file("volumes: ['data:/data']", rest=f"volumes: {{data: {{driver_opts: {options}}}}}\n")

    (mount,) = parse(text, folder="/srv/shop").spec.services["web"].template.mounts

    assert mount.driver_options["device"] == path
    if device != path:
        assert "is relative and resolved against /srv/shop" in parse_warnings(text, folder="/srv/shop")[0]
        assert f"'{device}' is relative to this machine, write an absolute path" in parse_error(text).message


def test_a_volume_whose_options_are_all_empty_has_none() -> None:
    unset = "volumes: {data: {driver_opts: {type: '${A:-}', o: '${B:-}', device: '${C:-}'}}}\n"

    (mount,) = a_template("volumes: ['data:/data']", rest=unset).mounts

    assert (mount.driver_options, mount.has_node_local_data) == ({}, True)


def test_mounting_the_engine_socket_warns() -> None:
    (warning,) = parse_warnings(a_file("volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']"))

    assert "exposes the node's container engine, and with it the whole node" in warning


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("80", [PublishedPort(target=80, published=None)]),
        ("80-81/tcp", [PublishedPort(target=80, published=None), PublishedPort(target=81, published=None)]),
        ("127.0.0.1::80", [PublishedPort(target=80, published=None, host_address="127.0.0.1")]),
        ("${PORT:-}:80", [PublishedPort(target=80, published=None)]),
        ("8000-8010:80", [PublishedPort(target=80, published=None, choice=(8000, 8010))]),
        ("{target: 80}", [PublishedPort(target=80, published=None)]),
        ("{target: 80, published: 8000-8010}", [PublishedPort(target=80, published=None, choice=(8000, 8010))]),
    ],
)
def test_port_without_a_published_number_is_dynamic(written: str, expected: list[PublishedPort]) -> None:
    quoted = written if written[0] == "{" else f"'{written}'"

    template = a_template(f"ports:\n  - {quoted}", {"PORT": ""})

    assert list(template.ports) == expected


def test_host_networking_publishes_no_ports() -> None:
    text = """\
        services:
          one: {image: x, network_mode: host, ports: ['8080:80', '5353:5353/udp']}
          two: {image: x, ports: ['8080:80']}
        """

    parsed = parse(text)

    [warning] = parsed.warnings
    assert warning.key_path == "services.one.ports"
    assert "nothing is published with 'network_mode: host'" in warning.message
    template = parsed.spec.services["one"].template
    assert (template.published_ports, template.host_ports) == ((), (80,))


def test_ipv4_and_ipv6_wildcards_can_share_a_port() -> None:
    found = a_template("ports: ['0.0.0.0:80:80', '[::]:80:80']").ports

    assert [port.host_address for port in found] == ["0.0.0.0", "::"]


def test_same_port_on_two_addresses_does_not_conflict() -> None:
    assert len(a_template("ports: ['127.0.0.1:80:80', '127.0.0.2:80:80']").ports) == 2


def test_app_protocol_is_ignored_with_a_warning() -> None:
    warnings = parse_warnings(a_file("ports:\n  - {target: 80, published: 80, name: http, app_protocol: http}"))

    assert [warning.split(": ")[1] for warning in warnings] == ["services.web.ports[0].app_protocol"]


VOLUMES = """\
volumes:
  data:
  shared: {external: true}
  named: {name: own, driver: local}
  both: {external: true, name: x}
"""


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("/etc/app:/etc/app:ro", Mount(kind=MountKind.BIND, source="/etc/app", target="/etc/app", read_only=True)),
        ("/a:/b:rw", Mount(kind=MountKind.BIND, source="/a", target="/b")),
        ("data:/data/", Mount(kind=MountKind.VOLUME, source="shop_data", target="/data")),
        ("shared:/d", Mount(kind=MountKind.VOLUME, source="shared", target="/d", is_external=True)),
        ("named:/d", Mount(kind=MountKind.VOLUME, source="own", target="/d")),
        ("both:/d", Mount(kind=MountKind.VOLUME, source="x", target="/d", is_external=True)),
        ("/cache", Mount(kind=MountKind.VOLUME, target="/cache")),
        ("{type: bind, source: /a, target: /b}", Mount(kind=MountKind.BIND, source="/a", target="/b")),
        (
            "{type: bind, source: /a, target: /b, bind: {create_host_path: false}}",
            Mount(kind=MountKind.BIND, source="/a", target="/b", create_source=False),
        ),
        (
            "{type: volume, source: data, target: /b, read_only: true}",
            Mount(kind=MountKind.VOLUME, source="shop_data", target="/b", read_only=True),
        ),
        ("{type: volume, target: /b}", Mount(kind=MountKind.VOLUME, target="/b")),
        (
            "{type: tmpfs, target: /b, tmpfs: {size: 64m}}",
            Mount(kind=MountKind.TMPFS, target="/b", size_bytes=64 * 2**20),
        ),
        ("{type: tmpfs, target: /b, tmpfs: {size: 4096}}", Mount(kind=MountKind.TMPFS, target="/b", size_bytes=4096)),
    ],
)
def test_mount_forms_are_parsed(written: str, expected: Mount) -> None:
    assert a_template(f"volumes:\n  - {written}", rest=VOLUMES).mounts == (expected,)


@pytest.mark.parametrize("written", ["/run:size=64m", "['/run:size=64m']"])
def test_tmpfs_as_string_and_as_list(written: str) -> None:
    (mount,) = a_template(f"tmpfs: {written}").mounts

    assert mount == Mount(kind=MountKind.TMPFS, target="/run", size_bytes=64 * 2**20)


def test_empty_volumes_section_is_accepted() -> None:
    assert parse(a_file(rest="volumes:\n")).warnings == ()


@pytest.mark.parametrize("rest", ["", "volumes:\n"])
def test_undeclared_volume_is_rejected_even_with_an_empty_volumes_section(rest: str) -> None:
    error = parse_error(a_file("volumes: ['data:/data']", rest))

    assert error.message == "the volume 'data' is not declared, write 'data:' below 'volumes:' at the top level"


def test_mode_host_is_recorded_outside_the_template_so_that_it_replaces_no_task() -> None:
    service = a_service("ports: [{target: 80, published: 8080, mode: host}, '8081:81']")

    assert service.host_mode_ports == (PublishedPort(target=80, published=8080),)
    assert service.template == a_template("ports: ['8080:80', '8081:81']")
