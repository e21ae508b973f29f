"""Each rule of `baseline` and `restricted` and the optional requirements, from Compose file to rejection."""

from pathlib import Path

import pytest

from swarmlet.compose import ComposeError, ParsedStack
from swarmlet.model.policy import PolicyRequirement, SecurityLevel
from swarmlet.model.service.container import ContainerOptions, SecurityOptions
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.admission.policies import commands
from swarmlet.workloads.admission.policies.enforcement import BUILT_IN_RULES
from swarmlet.workloads.admission.policies.standards import BASELINE, RESTRICTED
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.policy_builders import a_cluster_with_policies, parse_app, refusals_of

DIGEST = "sha256:" + "a" * 64
BEYOND_BASELINE = {
    "privileged: true": "privileged",
    "network_mode: host": "host-network",
    **{f"{key}: host": "host-namespaces" for key in ("pid", "ipc", "uts", "cgroup", "userns_mode")},
    "x-swarmlet: {allow_to_nodes: [22]}": "host-ports",
    "extra_hosts: ['node:host-gateway']": "host-ports",
    "extra_hosts: ['metadata:169.254.169.254']": "host-ports",
    **{f"cap_add: [{name}]": "capabilities" for name in ("SYS_ADMIN", "NET_RAW, NET_ADMIN", "all")},
    "cap_add: [cap_net_raw, CHOWN]": "raw-sockets",
    "volumes: ['/etc:/host:ro']": "host-paths",
    "volumes: [{type: bind, source: /srv, target: /srv}]": "host-paths",
    **{
        f"volumes: ['{path}:/host']": "engine-socket"
        for path in ("/run/podman/podman.sock", "/var/run/docker.sock", "/", "//run/./podman/", "/srv/../run")
    },
    "devices: [/dev/sda]": "devices",
    "devices: [nvidia.com/gpu=all]": "devices",
    "tmpfs: ['/mnt:dev']": "devices",
    "security_opt: ['seccomp:unconfined']": "seccomp",
    "security_opt: [seccomp=/var/lib/containers/storage/volumes/web_data/_data/all.json]": "seccomp",
    "security_opt: [seccomp=/etc/swarmlet/seccomp/../../../tmp/all.json]": "seccomp",
    "security_opt: [apparmor=unconfined]": "apparmor",
    **{
        f"security_opt: ['label={option}']": "selinux"
        for option in ("disable", "type:spc_t", "user:root", "role:system_r")
    },
    "security_opt: [systempaths=unconfined]": "proc-mount",
    "security_opt: [unmask=/proc/kcore]": "proc-mount",
    "volumes: [/dev]": "proc-mount",
    "volumes: [/dev/pts/]": "proc-mount",
    "volumes: [/proc/sys]": "proc-mount",
    "volumes: [/etc]": "proc-mount",
    "volumes: [/etc/./]": "proc-mount",
    "sysctls: {kernel.msgmax: 1}": "sysctls",
    "sysctls: [net/ipv4/ip_forward=1]": "sysctls",
    "annotations: {org.systemd.property.ExecStartPre: x}": "engine-options",
    "annotations: {run.oci.seccomp_bpf_data: x}": "engine-options",
    "labels: {PODMAN_SYSTEMD_UNIT: ssh.service}": "engine-options",
    "group_add: [keep-groups]": "engine-options",
    "oom_score_adj: -1000": "host-priority",
    "ulimits: {rtprio: 99}": "host-priority",
    "image: docker-archive:backup.tar": "image-source",
    "image: dir:etc": "image-source",
}
CONFINED = ("user: '1000:1000'", "cap_drop: [ALL]")
BEYOND_RESTRICTED = {
    "volumes: ['data:/data']": "volume-types",
    "security_opt: ['no-new-privileges:false']": "privilege-escalation",
    **{f"user: '{user}:1'": "non-root-user" for user in ("0", "000", "root", "app", "4294967296")},
    **{f"user: '{user}'": "non-root-groups" for user in ("1000", "1000:0", "1000:wheel")},
    "group_add: ['0']": "non-root-groups",
    "cap_drop: [NET_RAW]": "drop-capabilities",
    "cap_add: [CHOWN]": "drop-capabilities",
}
NFS = "{driver_opts: {type: nfs, o: 'addr=10.0.0.1,rw', device: ':/export'}}"
COMPLETE = (
    f"image: example.org/shop/web:1@{DIGEST}",
    "deploy: {resources: {limits: {cpus: 1, memory: 512M}}}",
    "healthcheck: {test: [CMD, 'true']}",
    "read_only: true",
)


def assert_refused(cluster: FakeCluster, parsed: ParsedStack, rules: str) -> None:
    found = refusals_of(cluster, parsed)
    assert [*found] == rules.split()
    for violation in found.values():
        assert parsed.source_location_of("app", violation.key).line == 4
        assert "; write " in violation.message or "; remove " in violation.message
        command = "allow web /srv" if "'/srv';" in violation.message else f"allow web.app {rules}"
        assert f"swarmlet policy {command}" in violation.message


@pytest.mark.parametrize("line", BEYOND_BASELINE)
def test_t7_1_new_cluster_rejects_host_access_by_default(line: str) -> None:
    assert_refused(a_cluster_with_policies(), parse_app(line), BEYOND_BASELINE[line])
    a_cluster_with_policies(level=SecurityLevel.PRIVILEGED).deploy(parse_app(line).spec)


@pytest.mark.parametrize("line", BEYOND_RESTRICTED)
def test_t7_2_restricted_refuses_what_baseline_allows(line: str) -> None:
    parsed = parse_app(line, *CONFINED, volume=NFS)

    assert_refused(a_cluster_with_policies(level=SecurityLevel.RESTRICTED), parsed, BEYOND_RESTRICTED[line])
    a_cluster_with_policies().deploy(parsed.spec)


@pytest.mark.parametrize(
    "options",
    [
        "type: none, o: bind, device: /etc",
        "type: nfs, o: 'ro,rbind', device: /etc",
        "type: tmpfs, o: move, device: /home",
        "type: tmpfs, device: '--source=/etc'",
        "type: overlay, o: 'lowerdir=/etc:/root', device: overlay",
        "type: proc, device: proc",
        "device: /dev/sda1",
        "type: cifs, o: credentials=/root/.smb, device: //thief/share",
    ],
)
def test_t7_3_volume_driver_options_cannot_access_the_host(options: str) -> None:
    parsed = parse_app("volumes: ['data:/data']", volume=f"{{driver_opts: {{{options}}}}}")

    assert_refused(a_cluster_with_policies(), parsed, "host-paths")


def test_t7_1_node_address_in_extra_hosts_is_rejected_as_host_port_access() -> None:
    state, known = a_cluster_with_policies().state, AdmissionContext(addresses=frozenset({"192.0.2.1"}))

    stacks.build_deploy(state, parse_app("extra_hosts: ['printer:192.0.2.9']").spec, 0, known, "")
    with pytest.raises(AdmissionError, match="host-ports"):
        stacks.build_deploy(state, parse_app("extra_hosts: ['db:192.0.2.1']").spec, 0, known, "")


def test_t7_3_host_path_volume_of_a_privileged_stack_cannot_be_reused() -> None:
    cluster, mount = a_cluster_with_policies(), "volumes: ['data:/data']"
    cluster.commit(commands.configure_policy(cluster.state, "ops", level=SecurityLevel.PRIVILEGED))
    cluster.deploy(parse_app(mount, volume="{driver_opts: {o: bind, device: /etc}}", stack="ops").spec)

    with pytest.raises(AdmissionError, match="another stack already writes to the volume ops_data"):
        cluster.deploy(parse_app(mount, volume="{name: ops_data}").spec)
    assert_refused(cluster, parse_app("volumes: ['data:/data:ro']", volume="{name: ops_data}"), "host-paths")


@pytest.mark.parametrize(
    "line",
    [
        "post_start: [{command: id, privileged: true}]",
        "pre_stop: [{command: id, privileged: true}]",
        "volumes_from: ['container:other']",
        "pid: container:other",
        "use_api_socket: true",
        "device_cgroup_rules: ['b *:* rwm']",
        "x-swarmlet: {policy: privileged}",
        "x-swarmlet: {signed_by: me}",
    ],
)
def test_t7_3_parser_rejects_keys_that_would_bypass_the_policy(line: str) -> None:
    with pytest.raises(ComposeError, match=line.partition(":")[0]):
        parse_app(line)


def test_compliant_service_is_admitted_under_restricted() -> None:
    usual = ("ports: ['8080:80']", "volumes: ['data:/data']", "tmpfs: [/tmp]", "cap_add: [NET_BIND_SERVICE]")
    profiles = "seccomp=/etc/swarmlet/seccomp/a.json, apparmor=web, 'label=type:container_t', no-new-privileges"
    parsed = parse_app(*usual, f"security_opt: [{profiles}]", "sysctls: [net.ipv4.tcp_syncookies=1]", *CONFINED)

    a_cluster_with_policies(level=SecurityLevel.RESTRICTED).deploy(parsed.spec)


@pytest.mark.parametrize(
    ("line", "rules"),
    [
        ("image: example.org/shop/web:1", "digest"),
        ("image: example.org/shop/web", "digest no-latest"),
        (f"image: example.org/shop/web:latest@{DIGEST}", "no-latest"),
        *(
            (f"image: {name}@{DIGEST}", "registries")
            for name in (
                "example.org/shop2/web",
                "example.org.evil.io/shop/web",
                "evil.io/example.org/shop",
                "shop/web",
            )
        ),
        ("deploy: {resources: {limits: {cpus: 1}}}", "limits"),
        ("healthcheck: {disable: true}", "health-check"),
        ("read_only: false", "read-only-root"),
    ],
)
def test_t7_4_registry_allowlist_and_requirements_are_enforced(line: str, rules: str) -> None:
    cluster = a_cluster_with_policies(
        registries=("example.org/shop", "docker.io/shop"), required=tuple(PolicyRequirement)
    )

    assert_refused(cluster, parse_app(line, *COMPLETE), rules)
    cluster.deploy(parse_app(*COMPLETE).spec)


def test_every_rule_is_tested_and_documented() -> None:
    document = (Path(__file__).parents[4] / "docs/guides/admission-policies.md").read_text()

    assert {*" ".join(BEYOND_BASELINE.values()).split()} == {*BASELINE}
    assert {*BEYOND_RESTRICTED.values(), *BASELINE} == {*RESTRICTED}
    assert [rule for rule in BUILT_IN_RULES if f"`{rule}`" not in document] == []


def test_every_container_option_is_classified_as_checked_or_harmless() -> None:
    checked = (
        "network host_namespaces ulimits sysctls devices group_add privileged security oom_score_adj annotations "
        "allow_privilege_escalation seccomp apparmor selinux unmask extra_hosts"
    )
    harmless = (
        "init hostname domainname dns dns_search dns_options shm_size_bytes cpu_shares cpuset stop_signal "
        "tty stdin_open logging mask no_new_privileges private_userns"
    )

    assert {*ContainerOptions.model_fields, *SecurityOptions.model_fields} <= {*checked.split(), *harmless.split()}
