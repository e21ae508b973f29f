"""Parsing container options in every form that Compose allows."""

from typing import Any

import pytest

from swarmlet.model.service.container import (
    ContainerOptions,
    Device,
    Logging,
    Namespace,
    NetworkMode,
    PullPolicy,
    SecurityOptions,
    Ulimit,
)
from tests.compose.compose_builders import a_file, a_template, parse, parse_warnings

NULL = Device(source="/dev/null", target="/dev/null")
CDI = Device(source="vendor.com/class=one", target="vendor.com/class=one")
READ = [
    # (keys of the service, the option, its value)
    ("init: true", "init", True),
    ("hostname: web-1", "hostname", "web-1"),
    ("hostname: 'rep-{{.Task.Slot}}'", "hostname", "rep-{{.Task.Slot}}"),
    ("domainname: example.org", "domainname", "example.org"),
    ("extra_hosts: ['db:10.0.0.9', 'v6=::1', 'v6b=[::2]']", "extra_hosts", ("db:10.0.0.9", "v6:::1", "v6b:::2")),
    ("extra_hosts: {db: [10.0.0.9, 10.0.0.8], me: host-gateway}", "extra_hosts", None),
    ("dns: 8.8.8.8", "dns", ("8.8.8.8",)),
    ("dns: [8.8.8.8, '::1']", "dns", ("8.8.8.8", "::1")),
    ("dns_search: example.org", "dns_search", ("example.org",)),
    ("dns_search: ['.']", "dns_search", (".",)),
    ("dns_opt: [ndots:2, use-vc]", "dns_options", ("ndots:2", "use-vc")),
    ("network_mode: host", "network", NetworkMode.HOST),
    ("network_mode: none", "network", NetworkMode.NONE),
    ("network_mode: bridge", "network", NetworkMode.BRIDGE),
    ("pid: host", "host_namespaces", (Namespace.PID,)),
    ("ipc: host\nuts: host", "host_namespaces", (Namespace.IPC, Namespace.UTS)),
    ("userns_mode: host\ncgroup: host", "host_namespaces", (Namespace.USER, Namespace.CGROUP)),
    ("ipc: shareable\ncgroup: private", "host_namespaces", ()),
    ("ulimits: {nproc: 65535}", "ulimits", (Ulimit(name="nproc", soft=65535, hard=65535),)),
    ("ulimits: {core: -1, nofile: {soft: 20, hard: '40'}}", "ulimits", None),
    ("sysctls: {net.core.somaxconn: 1024}", "sysctls", {"net.core.somaxconn": "1024"}),
    ("sysctls: [net/ipv4/ip_forward=1]", "sysctls", {"net.ipv4.ip_forward": "1"}),
    ("devices: [/dev/null]", "devices", (NULL,)),
    ("devices: ['/dev/null:r']", "devices", (NULL.model_copy(update={"permissions": "r"}),)),
    ("devices: ['/dev/null:/dev/x:rw']", "devices", (Device(source="/dev/null", target="/dev/x", permissions="rw"),)),
    ("devices: [vendor.com/class=one]", "devices", (CDI,)),
    ("devices: [{source: vendor.com/class=one}]", "devices", (CDI,)),
    ("devices: [{source: /dev/null, permissions: m}]", "devices", (NULL.model_copy(update={"permissions": "m"}),)),
    ("group_add: [mail, 1000]", "group_add", ("mail", "1000")),
    ("privileged: true", "privileged", True),
    ("security_opt: ['no-new-privileges:true']", "security", SecurityOptions(no_new_privileges=True)),
    ("security_opt: ['no-new-privileges:false']", "security", SecurityOptions(allow_privilege_escalation=True)),
    ("userns_mode: auto", "security", SecurityOptions(private_userns=True)),
    ("security_opt: ['seccomp:unconfined']", "security", SecurityOptions(seccomp="unconfined")),
    (
        "security_opt: [apparmor=mine, 'label=type:x']",
        "security",
        SecurityOptions(apparmor="mine", selinux=("type:x",)),
    ),
    ("security_opt: ['mask=/a:/b', 'unmask=/c']", "security", SecurityOptions(mask=("/a", "/b"), unmask=("/c",))),
    ("security_opt: [systempaths=unconfined]", "security", SecurityOptions(unmask=("ALL",))),
    ("shm_size: 64m", "shm_size_bytes", 64 << 20),
    ("cpu_shares: 512", "cpu_shares", 512),
    ("cpuset: 0-3,5", "cpuset", "0-3,5"),
    ("oom_score_adj: -500", "oom_score_adj", -500),
    ("stop_signal: SIGINT", "stop_signal", 2),
    ("stop_signal: usr1", "stop_signal", 10),
    ("stop_signal: 9", "stop_signal", 9),
    ("stop_signal: SIGRTMIN+3", "stop_signal", 37),
    ("tty: true", "tty", True),
    ("stdin_open: true", "stdin_open", True),
    ("annotations: {a: b}", "annotations", {"a": "b"}),
    ("annotations: [a=b, c]", "annotations", {"a": "b", "c": ""}),
    ("logging: {driver: json-file, options: {max-size: 1m}}", "logging", Logging(size_bytes_max=1 << 20)),
    ("logging: {driver: none}", "logging", Logging(driver="none")),
    ("logging:", "logging", Logging()),
]
LONG = {
    "extra_hosts": ("db:10.0.0.9", "db:10.0.0.8", "me:host-gateway"),
    "ulimits": (Ulimit(name="core", soft=-1, hard=-1), Ulimit(name="nofile", soft=20, hard=40)),
}


@pytest.mark.parametrize(("keys", "option", "value"), READ, ids=[keys for keys, _, _ in READ])
def test_an_option_is_read(keys: str, option: str, value: Any) -> None:
    parsed = parse(a_file(keys))
    options = parsed.spec.services["web"].template.options

    assert len(parsed.warnings) == (option == "domainname")
    assert getattr(options, option) == (LONG[option] if value is None else value)
    rest = options.model_copy(update={option: getattr(ContainerOptions(), option)})
    assert rest == ContainerOptions()


def test_every_option_has_a_case_here() -> None:
    assert {option for _, option, _ in READ} == set(ContainerOptions.model_fields)


@pytest.mark.parametrize(
    ("keys", "policy"),
    [
        ("pull_policy: missing", PullPolicy.MISSING),
        ("pull_policy: if_not_present", PullPolicy.MISSING),
        ("pull_policy: build", PullPolicy.MISSING),
        ("pull_policy: daily", PullPolicy.MISSING),
        ("pull_policy: always", PullPolicy.ALWAYS),
        ("pull_policy: never", PullPolicy.NEVER),
    ],
)
def test_a_pull_policy_is_read(keys: str, policy: PullPolicy) -> None:
    assert a_template(keys).pull_policy is policy


@pytest.mark.parametrize(
    ("keys", "part"),
    [
        ("pull_policy: refresh", "services.web.pull_policy: has no effect without an interval"),
        ("pull_refresh_after: 1d", "services.web.pull_refresh_after: has no effect without 'pull_policy: refresh'"),
        ("logging: {driver: syslog}", "services.web.logging.driver: 'syslog' is not used: output is kept on its node"),
        ("logging: {options: {max-file: 3}}", "services.web.logging.options.max-file: has no effect, only max-size"),
        ("logging: {options: {max-size: 1g}}", "no more than 10m of a task's output are kept"),
        ("ports: [{target: 5, published: 5, protocol: sctp}]", "sctp is not supported"),
        ("volumes: ['/a:/b:z']", "the option z has no effect, the path keeps its label"),
        ("networks: {default: {ipv6_address: fd00::5}}", "services.web.networks.default.ipv6_address: has no effect"),
    ],
)
def test_ignored_or_reinterpreted_option_warns(keys: str, part: str) -> None:
    (warning,) = parse_warnings(a_file(keys))

    assert part in warning


def test_same_port_number_can_be_tcp_and_udp() -> None:
    from tests.compose.compose_builders import parse

    service = parse(a_file("ports: ['53:53/udp', '53:53', {target: 5, protocol: UDP}]")).spec.services["web"]

    ports = [(port.target, port.published, port.protocol) for port in service.template.ports]
    assert ports == [(53, 53, "udp"), (53, 53, "tcp"), (5, None, "udp")]


def test_service_named_like_a_replica_of_another_gets_a_warning() -> None:
    (warning,) = parse_warnings("services: {db: {image: x}, db-1: {image: x}, db-2: {image: x}}")

    assert "host name of a replica of 'db'" in str(warning)
    assert not parse_warnings("services: {db: {image: x, hostname: main}, db-1: {image: x}}")


@pytest.mark.parametrize(
    ("keys", "remedy", "warning"),
    [
        ("user: app\ncap_add: [SETUID]", "user: root\ncap_add: [SETUID]", "and Docker only to root"),
        ("domainname: a.org", "domainname: a.org\nhostname: mail.a.org", "not part of 'hostname -f'"),
        ("network_mode: host\nvolumes: [/data]", "network_mode: host\nvolumes: [/data]\nuts: host", "own host name"),
        ("tmpfs: /run:uid=7", "tmpfs: /run", "cannot set the owner"),
    ],
)
def test_a_difference_from_docker_gets_a_warning(keys: str, remedy: str, warning: str) -> None:
    (found,) = parse_warnings(a_file(keys))

    assert warning in str(found)
    assert not parse_warnings(a_file(remedy))
