"""Exporting containers and pods: each Compose key maps to a Kubernetes field or gets a note."""

import base64
import re

import pytest

from swarmlet.features.kubernetes.core import export_to_kubernetes
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.spec import CommandProbe, HealthCheck, ServiceSpec, StackSpec, TaskTemplate
from tests.features.kubernetes.core.kubernetes_builders import (
    VERSIONS,
    check,
    container,
    export_web,
    exported,
    only_manifest,
    own_variables,
    pod,
    untranslated_keys,
)


def test_entrypoint_and_command_become_command_and_args() -> None:
    found = container(
        export_web("entrypoint: [run, $$(X)]\ncommand: [a, b]\nworking_dir: /w\nenvironment: {A: '1', B: '$$(C)'}")
    )

    assert (found["command"], found["args"], found["workingDir"]) == (["run", "$$(X)"], ["a", "b"], "/w")
    assert own_variables(found) == {"A": "1", "B": "$$(C)"}


def expanded(text: str) -> str:
    """Expand text as Kubernetes does with no variables set (k8s.io/kubernetes/third_party/forked/golang/expansion)."""
    found = re.sub(r"\$(\$|\([^)]*\)|.)", lambda one: "$" if one[1] == "$" else one[0], text, flags=re.DOTALL)
    assert re.search(r"(?<!\$)(\$\$)*\$\(", text) is None, "a variable's value would be put in"
    return found


@pytest.mark.parametrize("text", ["$(A)", "$A", "$$", "$$(A)", "$$$(A)", "a$", "$(A", "${A}", "$$A$$"])
def test_dollar_signs_survive_kubernetes_variable_expansion(text: str) -> None:
    spec = ServiceSpec(
        name="web",
        template=TaskTemplate(
            image="x",
            entrypoint=(text,),
            command=(text,),
            environment={"A": text},
            health_check=HealthCheck(probe=CommandProbe(argv=(text,))),
        ),
    )

    found = container(
        export_to_kubernetes(StackSpec(name="shop", services={"web": spec}), ExportOptions(), ClusterFacts())
    )

    probe = found["livenessProbe"]["exec"]["command"]
    arguments = (*found["command"], *found["args"], found["env"][-1]["value"], *probe)
    assert [expanded(word) for word in arguments] == [text] * 4


def test_a_cleared_entrypoint_leaves_the_command_as_the_program() -> None:
    assert container(export_web("entrypoint: []\ncommand: [a, b]"))["command"] == ["a", "b"]
    assert untranslated_keys(export_web("entrypoint: []")) == {"entrypoint"}


def test_cleared_command_is_noted_when_the_image_default_would_apply() -> None:
    assert untranslated_keys(export_web("command: []")) == {"command"}
    assert untranslated_keys(export_web("entrypoint: [run]\ncommand: []")) == set()


def test_resources_and_gpus_are_exported() -> None:
    found = export_web(
        """
        deploy:
          resources:
            limits: {cpus: 2.5, memory: 512m, pids: 10}
            reservations: {cpus: 2, memory: 100000001, devices: [{capabilities: [gpu], count: 2}]}
        """
    )

    assert container(found)["resources"] == {
        "limits": {"cpu": "2500m", "memory": "512Mi", "nvidia.com/gpu": "2"},
        "requests": {"cpu": "2", "memory": "100000001"},
    }
    assert untranslated_keys(found) == {"deploy.resources.limits.pids", "deploy.resources.reservations.devices"}


def test_a_health_check_is_three_probes() -> None:
    found = container(
        export_web(
            "healthcheck: {test: [CMD, ok], interval: 2s, timeout: 1s, retries: 4, start_period: 10s,\n"
            "  start_interval: 2s}"
        )
    )

    probe = {"exec": {"command": ["ok"]}, "periodSeconds": 2, "timeoutSeconds": 1, "failureThreshold": 4}
    assert found["livenessProbe"] == found["readinessProbe"] == probe
    assert found["startupProbe"] == {**probe, "failureThreshold": 9}


def test_readiness_is_a_probe_of_its_own() -> None:
    found = container(
        export_web("x-swarmlet: {health: {tcp: {port: 80}}, readiness: {http: {port: 80, path: /r}, interval: 1500ms}}")
    )

    assert found["livenessProbe"]["tcpSocket"] == {"port": 80}
    assert found["readinessProbe"]["httpGet"] == {"path": "/r", "port": 80}
    assert found["readinessProbe"]["periodSeconds"] == 2


def test_security_options_become_a_security_context() -> None:
    """Also validated against the oldest supported version, which has fewer of these fields."""
    found = export_web(
        """
        user: "7:8"
        group_add: ["9"]
        read_only: true
        cap_add: [NET_ADMIN]
        cap_drop: [ALL]
        sysctls: {net.core.somaxconn: 1024}
        security_opt: [no-new-privileges, seccomp=unconfined, apparmor=mine, "label=type:container_t"]
        """
    )

    check(found, VERSIONS)
    assert container(found)["securityContext"] == {
        "runAsUser": 7,
        "runAsGroup": 8,
        "readOnlyRootFilesystem": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]},
        "seccompProfile": {"type": "Unconfined"},
        "appArmorProfile": {"type": "Localhost", "localhostProfile": "mine"},
        "seLinuxOptions": {"type": "container_t"},
    }
    assert pod(found)["securityContext"] == {
        "supplementalGroups": [9],
        "sysctls": [
            {"name": "net.core.somaxconn", "value": "1024"},
            {"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"},
        ],
    }


def test_host_namespaces_and_privileged_are_exported() -> None:
    found = export_web("network_mode: host\npid: host\nipc: host\nprivileged: true\ntty: true\nstdin_open: true")

    assert all(pod(found)[key] for key in ("hostNetwork", "hostPID", "hostIPC"))
    assert container(found)["securityContext"] == {"privileged": True}
    assert container(found)["tty"] and container(found)["stdin"]


def test_privileged_overrides_no_new_privileges() -> None:
    found = export_web("privileged: true\nsecurity_opt: [no-new-privileges]")

    assert container(found)["securityContext"] == {"privileged": True}
    assert untranslated_keys(found) == {"security_opt"}


def test_a_hostname_that_is_changed_is_noted() -> None:
    found = export_web("hostname: box.example.com")
    together = exported(
        """
        services:
          a: {image: x, hostname: one, x-swarmlet: {pod: p}}
          b: {image: x, hostname: two, x-swarmlet: {pod: p}}
        """
    )

    assert pod(found)["hostname"] == "box-example-com"
    assert untranslated_keys(found) == {"hostname", "networks"}
    assert pod(together)["hostname"] == "one"
    assert {name for note in together.notes for name in note.services if note.key == "hostname"} == {"b"}


@pytest.mark.parametrize(("mode", "is_noted"), [("replicated", False), ("global", True)])
def test_lasting_host_name_is_noted_unless_a_stateful_set_keeps_it(mode: str, is_noted: bool) -> None:
    found = export_web(f"volumes: [/data]\ndeploy: {{mode: {mode}}}")

    assert ("hostname" in untranslated_keys(found)) == is_noted


def test_hostname_extra_hosts_and_dns_are_exported() -> None:
    found = export_web(
        "hostname: box\nextra_hosts: ['a:10.0.0.1', 'b:10.0.0.1', 'c:::1']\n"
        "dns: 9.9.9.9\ndns_search: x.org\ndns_opt: ['ndots:2']"
    )

    assert pod(found)["hostname"] == "box"
    assert pod(found)["hostAliases"] == [
        {"ip": "10.0.0.1", "hostnames": ["a", "b"]},
        {"ip": "::1", "hostnames": ["c"]},
    ]
    assert pod(found)["dnsConfig"] == {
        "nameservers": ["9.9.9.9"],
        "searches": ["x.org"],
        "options": [{"name": "ndots", "value": "2"}],
    }


def test_invalid_kubernetes_labels_become_annotations() -> None:
    found = export_web("labels: {tier: front, rule: 'Host(`x`)', 'no key!': x}\nannotations: {a: any thing}")

    metadata = only_manifest(found, "Deployment")["spec"]["template"]["metadata"]
    assert metadata["labels"]["tier"] == "front"
    assert metadata["annotations"].items() >= {("rule", "Host(`x`)"), ("a", "any thing")}
    assert untranslated_keys(found) == {"labels"}


@pytest.mark.parametrize(
    "key",
    [
        "init: true",
        "ulimits: {nofile: 9}",
        "oom_score_adj: 5",
        "cpu_shares: 5",
        "cpuset: '0'",
        "stop_signal: SIGINT",
        "logging: {driver: none}",
        "domainname: x",
        "user: me",
        "group_add: [me]",
        "uts: host",
        "cgroup: host",
        "userns_mode: host",
        "devices: [/dev/fuse]",
        "dns: 9.9.9.9",
    ],
)
def test_partly_supported_key_is_noted(key: str) -> None:
    assert untranslated_keys(export_web(key)) == {key.partition(":")[0]}


def test_all_mount_kinds_are_exported() -> None:
    found = export_web(
        """
        volumes:
          - data:/data
          - /etc/ssl:/ssl:ro,rslave
          - /scratch
          - {type: tmpfs, target: /run, tmpfs: {size: 64m}}
        shm_size: 1g
        hostname: box
        x-swarmlet: {pin_to_data: false}
        """,
        "volumes: {data: }",
    )

    volumes = {volume["name"]: volume for volume in pod(found)["volumes"]}
    paths = {mount["mountPath"]: volumes[mount["name"]] for mount in container(found)["volumeMounts"]}
    assert paths["/data"]["persistentVolumeClaim"] == {"claimName": "shop-data"}
    assert paths["/ssl"]["hostPath"] == {"path": "/etc/ssl"}
    assert paths["/scratch"]["emptyDir"] == {}
    assert paths["/run"]["emptyDir"] == {"medium": "Memory", "sizeLimit": "64Mi"}
    assert paths["/dev/shm"]["emptyDir"] == {"medium": "Memory", "sizeLimit": "1Gi"}
    (ssl,) = (mount for mount in container(found)["volumeMounts"] if mount["mountPath"] == "/ssl")
    assert (ssl["readOnly"], ssl["mountPropagation"]) == (True, "HostToContainer")
    assert only_manifest(found, "PersistentVolumeClaim")["spec"]["accessModes"] == ["ReadWriteOnce"]
    assert only_manifest(found, "Deployment")["spec"]["strategy"] == {"type": "Recreate"}


def test_bidirectional_propagation_requires_privileged() -> None:
    found = export_web("volumes: ['/mnt:/mnt:rshared']")
    privileged = export_web("volumes: ['/mnt:/mnt:rshared']\nprivileged: true")

    assert container(found)["volumeMounts"][0]["mountPropagation"] == "HostToContainer"
    assert len(found.notes) == len(privileged.notes) + 1
    assert container(privileged)["volumeMounts"][0]["mountPropagation"] == "Bidirectional"


def test_explicit_dev_shm_mount_overrides_shm_size() -> None:
    found = export_web("tmpfs: ['/dev/shm:size=64m']\nshm_size: 1g")

    assert [volume["emptyDir"]["sizeLimit"] for volume in pod(found)["volumes"]] == ["64Mi"]
    assert untranslated_keys(found) == {"shm_size"}


def test_variables_with_invalid_names_are_omitted() -> None:
    found = export_web("environment: {1A: x, A.b-c: y, 'A B': z}")

    assert list(own_variables(container(found))) == ["A.b-c"]
    assert untranslated_keys(found) == {"environment"}


def test_pod_level_settings_are_noted_for_the_members_that_set_them() -> None:
    found = exported(
        """
        services:
          a: {image: x, pid: host, sysctls: {net.core.somaxconn: 1, net.a: 1}, x-swarmlet: {pod: p}}
          b: {image: x, group_add: ["7"], sysctls: {net.core.somaxconn: 2}, x-swarmlet: {pod: p}}
        """
    )

    values = {sysctl["name"]: sysctl["value"] for sysctl in pod(found)["securityContext"]["sysctls"]}
    assert values["net.core.somaxconn"] == "1"
    shared = {(name, note.key) for note in found.notes for name in note.services if "all members" in note.message}
    assert shared == {("a", "pid"), ("a", "sysctls"), ("b", "group_add"), ("b", "sysctls")}


def test_a_volume_of_several_services_is_claimed_once_for_all() -> None:
    found = exported(
        "services:\n  a: {image: x, volumes: ['d:/d']}\n  b: {image: x, volumes: ['d:/d']}\nvolumes: {d: }\n"
    )

    assert only_manifest(found, "PersistentVolumeClaim")["spec"]["accessModes"] == ["ReadWriteMany"]
    assert [document["kind"] for document in found.documents].index("PersistentVolumeClaim") == 0


def test_volume_shared_within_one_pod_is_read_write_once() -> None:
    found = exported(
        """
        services:
          a: {image: x, volumes: ['d:/d'], x-swarmlet: {pod: p}}
          b: {image: x, volumes: ['d:/d', 'd:/again', '/etc/ssl:/ssl'], x-swarmlet: {pod: p}}
        volumes: {d: }
        """
    )

    assert len(pod(found)["volumes"]) == 2
    assert sorted(len(container["volumeMounts"]) for container in pod(found)["containers"]) == [1, 3]
    assert only_manifest(found, "PersistentVolumeClaim")["spec"]["accessModes"] == ["ReadWriteOnce"]


def test_configs_and_secrets_are_files() -> None:
    found = exported(
        """
        services:
          web:
            image: x
            configs:
              - {source: conf, target: /etc/app/app.conf, mode: 0400}
              - {source: conf, target: /app.conf, mode: 0440}
            secrets: [key]
        configs: {conf: {content: "a = 1"}}
        secrets: {key: {file: key.bin}}
        """,
        {"key.bin": base64.b64encode(b"\0\xff").decode()},
    )

    config, secret = only_manifest(found, "ConfigMap"), only_manifest(found, "Secret")
    assert sorted(config["data"].values()) == ["a = 1", "a = 1"]
    assert secret["data"] == {"key": base64.b64encode(b"\0\xff").decode()}
    items = {item["path"]: item["mode"] for item in pod(found)["volumes"][0]["configMap"]["items"]}
    mounts = {mount["mountPath"]: mount["subPath"] for mount in container(found)["volumeMounts"]}
    assert items[mounts["/etc/app/app.conf"]] == 0o400
    assert items[mounts["/app.conf"]] == 0o440
    assert mounts["/run/secrets/key"] == "key"
    assert untranslated_keys(found) == set()


def test_volume_mounted_twice_is_one_pod_volume() -> None:
    found = export_web("volumes: ['d:/a', 'd:/b:ro']", "volumes: {d: }")

    assert len(pod(found)["volumes"]) == 1
    assert [mount.get("readOnly") for mount in container(found)["volumeMounts"]] == [None, True]


@pytest.mark.parametrize(
    ("replicas", "job", "mode"),
    [
        (3, "{}", "ReadWriteMany"),
        (3, "{parallelism: 1}", "ReadWriteOnce"),
        (1, "{schedule: '@daily'}", "ReadWriteOnce"),
        (1, "{schedule: '@daily', concurrency: allow}", "ReadWriteMany"),
    ],
)
def test_job_claim_access_mode_follows_its_concurrency(replicas: int, job: str, mode: str) -> None:
    found = export_web(f"volumes: ['d:/d']\nscale: {replicas}\nx-swarmlet: {{job: {job}}}", "volumes: {d: }")

    assert only_manifest(found, "PersistentVolumeClaim")["spec"]["accessModes"] == [mode]


def test_a_changed_config_makes_new_pods() -> None:
    def revision(content: str) -> str:
        found = exported(f"services: {{web: {{image: x, configs: [c]}}}}\nconfigs: {{c: {{content: {content}}}}}\n")
        return str(only_manifest(found, "Deployment")["spec"]["template"]["metadata"]["annotations"])

    assert revision("one") == revision("one") != revision("two")
