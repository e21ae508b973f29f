"""Exporting workloads: replicas, placement, updates and networking."""

import re

import pytest

from swarmlet.features.kubernetes import core as kubernetes
from swarmlet.features.kubernetes.core.names import config_map_keys, unique_dns_labels
from swarmlet.model.host_names import to_dns_label
from tests.features.kubernetes.core.kubernetes_builders import (
    export_web,
    exported,
    kinds,
    only_manifest,
    untranslated_keys,
)


def test_service_becomes_a_deployment_and_a_headless_service() -> None:
    found = export_web("deploy: {replicas: 6}")

    assert kinds(found) == ["Deployment", "NetworkPolicy", "PodDisruptionBudget", "Service"]
    assert only_manifest(found, "Deployment")["spec"]["replicas"] == 6
    assert only_manifest(found, "Deployment")["spec"]["strategy"]["rollingUpdate"] == {
        "maxSurge": 2,
        "maxUnavailable": 0,
    }
    assert only_manifest(found, "Service", "web")["spec"]["clusterIP"] == "None"
    assert only_manifest(found, "PodDisruptionBudget")["spec"]["maxUnavailable"] == 1


def test_loss_of_data_pinning_is_noted() -> None:
    keys = "volumes: ['/srv/data:/data']"

    assert pod_of_web(export_web(keys))["volumes"][0]["hostPath"]["type"] == "Directory"
    assert "x-swarmlet.pin_to_data" in untranslated_keys(export_web(keys))
    assert "x-swarmlet.pin_to_data" not in untranslated_keys(export_web(f"{keys}\nx-swarmlet: {{pin_to_data: false}}"))


def test_a_global_service_is_a_daemon_set() -> None:
    found = export_web("deploy: {mode: global, update_config: {order: stop-first, parallelism: 2}}")

    assert kinds(found) == ["DaemonSet", "NetworkPolicy", "Service"]
    assert only_manifest(found, "DaemonSet")["spec"]["updateStrategy"]["rollingUpdate"] == {
        "maxSurge": 0,
        "maxUnavailable": 2,
    }


def test_run_to_completion_service_becomes_a_job() -> None:
    found = export_web("restart: 'no'\ndeploy: {replicas: 2}")
    awaited = exported(
        "services:\n  web: {image: x, depends_on: {init: {condition: service_completed_successfully}}}\n"
        "  init: {image: y, restart: 'on-failure:3'}\n"
    )

    job = only_manifest(found, "Job")["spec"]
    assert (job["completions"], job["parallelism"]) == (2, 2)
    assert job["template"]["spec"]["restartPolicy"] == "Never"
    assert only_manifest(export_web("restart: 'no'"), "Job")["spec"]["backoffLimit"] == 0
    assert only_manifest(awaited, "Job")["spec"]["template"]["spec"]["restartPolicy"] == "OnFailure"
    assert only_manifest(awaited, "Job")["spec"]["backoffLimit"] == 3
    assert untranslated_keys(awaited) == {"depends_on", "restart"}


def test_job_replicas_fail_independently() -> None:
    found = export_web("restart: 'no'\ndeploy: {replicas: 2}")
    awaited = exported(
        "services:\n  web: {image: x, depends_on: {init: {condition: service_completed_successfully}}}\n"
        "  init: {image: y, restart: on-failure, deploy: {replicas: 3}}\n"
    )

    once, again = only_manifest(found, "Job")["spec"], only_manifest(awaited, "Job")["spec"]
    assert (once["completionMode"], once["backoffLimitPerIndex"]) == ("Indexed", 0)
    assert (again["completionMode"], again["backoffLimitPerIndex"]) == ("Indexed", 2**31 - 1)
    assert not {"backoffLimit", "maxFailedIndexes"} & (once.keys() | again.keys()), "a failure ends no other"


@pytest.mark.parametrize(
    "keys", ["restart: 'no'\ndeploy: {replicas: 3}", "deploy: {mode: replicated-job, replicas: 3}"]
)
def test_job_gets_no_autoscaler_or_disruption_budget(keys: str) -> None:
    assert {"Job"} <= set(kinds(export_web(keys))) <= {"Job", "NetworkPolicy", "Service"}


def test_autoscale_on_a_job_is_noted() -> None:
    keys = "deploy: {resources: {reservations: {cpus: 1}}}\nx-swarmlet: {autoscale: {min: 1, max: 3, cpu: 60%}}"
    found = export_web(f"restart: 'no'\n{keys}")

    assert kinds(found) == ["Job", "NetworkPolicy", "Service"]
    assert "x-swarmlet.autoscale" in untranslated_keys(found)


def test_rollout_settings_are_exported_or_noted() -> None:
    found = export_web(
        """
        deploy:
          replicas: 4
          update_config: {order: stop-first, parallelism: 0, monitor: 1500ms, delay: 1s, max_failure_ratio: 0.5}
          rollback_config: {parallelism: 1}
        x-swarmlet: {rollout: {canary: {steps: [10%]}, deadline: 1m}, max_unavailable: 25%}
        """
    )

    spec = only_manifest(found, "Deployment")["spec"]
    assert spec["strategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": 4}
    assert (spec["minReadySeconds"], spec["progressDeadlineSeconds"]) == (2, 60)
    assert only_manifest(found, "PodDisruptionBudget")["spec"]["maxUnavailable"] == "25%"
    assert untranslated_keys(found) >= {
        "deploy.update_config.delay",
        "deploy.update_config.max_failure_ratio",
        "deploy.rollback_config",
        "x-swarmlet.rollout.canary",
    }
    assert "x-swarmlet.rollout" in untranslated_keys(export_web("x-swarmlet: {rollout: {strategy: blue-green}}"))


def test_notes_are_grouped_by_severity_and_not_repeated() -> None:
    found = export_web("group_add: [unknown]", others={"db": "x"})

    assert [note.services for note in found.notes if "no automatic rollback" in note.message] == [("db", "web")]
    assert re.findall(r"(?m)^# (\w+):", kubernetes.render_export_yaml(found)) == ["Breaks", "Opens", "Differs"]


def test_published_ports_become_a_load_balancer_service() -> None:
    found = export_web("ports: ['8080:80', '8081:80', '127.0.0.1:9000:9']")

    public, private = only_manifest(found, "Service", "web-published"), only_manifest(found, "Service", "web-private")
    assert public["spec"]["type"] == "LoadBalancer"
    assert [(port["port"], port["targetPort"]) for port in public["spec"]["ports"]] == [(8080, 80), (8081, 80)]
    assert (private["spec"]["type"], private["spec"]["ports"][0]["port"]) == ("ClusterIP", 9000)
    assert [port["port"] for port in only_manifest(found, "Service", "web")["spec"]["ports"]] == [9, 80]
    assert untranslated_keys(found) == {"ports"}


def test_udp_port_keeps_its_protocol() -> None:
    found = export_web("ports: ['53:53/udp', '53:53']")

    ports = only_manifest(found, "Service", "web-published")["spec"]["ports"]
    assert {port["name"]: port.get("protocol") for port in ports} == {"port-53": None, "port-53-udp": "UDP"}


def test_hosts_and_paths_are_an_ingress() -> None:
    found = export_web(
        "x-swarmlet: {ingress: [{host: shop.example.com, port: 80}, {host: shop.example.com, path: /api, port: 81}]}"
    )

    (rule,) = only_manifest(found, "Ingress")["spec"]["rules"]
    assert rule["host"] == "shop.example.com"
    assert [(path["path"], path["backend"]["service"]["port"]["number"]) for path in rule["http"]["paths"]] == [
        ("/", 80),
        ("/api", 81),
    ]
    backend = rule["http"]["paths"][0]["backend"]["service"]["name"]
    assert {port["port"] for port in only_manifest(found, "Service", backend)["spec"]["ports"]} == {80, 81}
    assert "host" not in only_manifest(export_web("x-swarmlet: {ingress: {port: 80}}"), "Ingress")["spec"]["rules"][0]


def test_unsupported_ingress_settings_are_noted() -> None:
    found = export_web(
        "x-swarmlet: {ingress: [{host: a.example.org, path: {exact: /x}}, {host: old.example.org, "
        "redirect: 'https://a.example.org'}]}"
    )

    (rule,) = only_manifest(found, "Ingress")["spec"]["rules"]
    assert [(path["path"], path["pathType"]) for path in rule["http"]["paths"]] == [("/x", "Exact")]
    assert untranslated_keys(found) == {"x-swarmlet.ingress"}


def test_autoscaled_service_gets_an_hpa_and_no_replica_count() -> None:
    found = export_web(
        """
        deploy: {resources: {reservations: {cpus: 1, memory: 64m}}}
        x-swarmlet:
          autoscale:
            min: 2
            max: 9
            cpu: 60%
            memory: 70%
            metrics: [{prometheus: {name: requests_total, port: 80, target_average: 2.5}}]
        """
    )

    spec = only_manifest(found, "HorizontalPodAutoscaler")["spec"]
    assert (spec["minReplicas"], spec["maxReplicas"]) == (2, 9)
    assert spec["scaleTargetRef"] == {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}
    cpu, memory, metric = spec["metrics"]
    assert cpu["resource"]["target"] == {"type": "Utilization", "averageUtilization": 60}
    assert memory["resource"]["name"] == "memory"
    assert metric["pods"]["target"] == {"type": "AverageValue", "averageValue": "2500m"}
    assert spec["behavior"]["scaleDown"]["stabilizationWindowSeconds"] == 300
    assert "replicas" not in only_manifest(found, "Deployment")["spec"]


def test_placement_becomes_affinities_tolerations_and_priority() -> None:
    found = export_web(
        """
        platform: linux/arm64
        deploy:
          placement:
            constraints: [node.labels.disk==ssd, node.hostname!=old, node.role==manager]
            preferences: [{spread: node.labels.zone}]
            max_replicas_per_node: 1
        x-swarmlet:
          priority: 10
          tolerations: [{key: gpu, effect: no-schedule}, {key: a, value: b}]
          placement:
            affinity: [{service: db}, {node: node.labels.fast==yes}]
            anti_affinity: [{service: batch, per: node.labels.zone, required: false}]
        """,
        others={"db": "x", "batch": "x"},
    )

    affinity = pod_of_web(found)["affinity"]
    (term,) = affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert term["matchExpressions"] == [
        {"key": "disk", "operator": "In", "values": ["ssd"]},
        {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["old"]},
        {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"},
        {"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]},
        {"key": "kubernetes.io/arch", "operator": "In", "values": ["arm64"]},
    ]
    (liked,) = affinity["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert (liked["weight"], liked["preference"]["matchExpressions"][0]["key"]) == (1, "fast")
    (beside,) = affinity["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert beside["labelSelector"]["matchLabels"]["app.kubernetes.io/name"] == "db"
    (alone,) = affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert alone["topologyKey"] == "kubernetes.io/hostname"
    (away,) = affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert (away["weight"], away["podAffinityTerm"]["topologyKey"]) == (1, "topology.kubernetes.io/zone")
    assert pod_of_web(found)["topologySpreadConstraints"][0]["topologyKey"] == "topology.kubernetes.io/zone"
    assert pod_of_web(found)["tolerations"] == [
        {"key": "gpu", "operator": "Exists", "effect": "NoSchedule"},
        {"key": "a", "operator": "Equal", "value": "b"},
    ]
    assert only_manifest(found, "PriorityClass")["value"] == 10
    assert untranslated_keys(found) == {"deploy.placement.constraints"}
    assert untranslated_keys(export_web("deploy: {placement: {max_replicas_per_node: 2}}")) == {
        "deploy.placement.max_replicas_per_node"
    }
    assert untranslated_keys(export_web("x-swarmlet: {placement: {strategy: binpack}}")) == {
        "x-swarmlet.placement.strategy"
    }


def test_toleration_without_a_key_uses_exists() -> None:
    found = export_web("x-swarmlet: {tolerations: [{value: b}, {effect: no-execute}]}")

    assert pod_of_web(found)["tolerations"] == [{"operator": "Exists"}, {"operator": "Exists", "effect": "NoExecute"}]
    assert untranslated_keys(found) == {"x-swarmlet.tolerations"}


def pod_of_web(found):  # type: ignore[no-untyped-def]
    return only_manifest(found, "Deployment", "web")["spec"]["template"]["spec"]


def test_invalid_names_are_converted_and_noted() -> None:
    found = exported("services:\n  my_db: {image: x}\n  my-db: {image: x}\n  9lives: {image: x}\n")

    names = {document["metadata"]["name"] for document in found.documents if document["kind"] == "Deployment"}
    assert {"my-db", "x-9lives"} < names and len(names) == 3
    assert "" in untranslated_keys(found)


def test_service_names_take_precedence_over_derived_object_names() -> None:
    found = exported(
        """
        services:
          web:
            image: x
            ports: ["8080:80", "127.0.0.1:9000:9"]
            configs: [c]
            x-swarmlet: {ingress: {port: 80}}
          web-published: {image: x}
          web-private: {image: x}
          web-http: {image: x}
          web-configs: {image: x, configs: [c]}
        configs: {c: {content: x}}
        """
    )

    services = {
        document["metadata"]["name"]: document["spec"] for document in found.documents if document["kind"] == "Service"
    }
    assert len(services) == 5 + 3
    for name in ("web", "web-published", "web-private", "web-http", "web-configs"):
        assert services[name]["selector"]["app.kubernetes.io/name"] == name
    derived = [spec for name, spec in services.items() if name.count("-") == 2]
    assert {spec["selector"]["app.kubernetes.io/name"] for spec in derived} == {"web"}
    assert {spec.get("type") for spec in derived} == {"LoadBalancer", "ClusterIP", None}
    (path,) = only_manifest(found, "Ingress")["spec"]["rules"][0]["http"]["paths"]
    assert services[path["backend"]["service"]["name"]] in derived


@pytest.mark.parametrize("text", ["a" * 100, "_", "1", "A.b_c", "-x-", "ü"])
def test_any_name_converts_to_a_valid_dns_label(text: str) -> None:
    name = to_dns_label(text)

    assert 1 <= len(name) <= 63 and name[0].isalpha() and name[-1] != "-"
    assert name.isascii() and name == name.lower()


def test_colliding_names_are_made_unique() -> None:
    assert len(set(unique_dns_labels(["a_b", "a-b", "a.b", "x" * 80, "x" * 81]).values())) == 5
    second = unique_dns_labels(["a-b", "a_b"])["a_b"]
    assert len(set(unique_dns_labels([second, "a-b", "a_b"]).values())) == 3
    assert unique_dns_labels(["a"], taken=["a"])["a"] != "a"
    assert len(set(config_map_keys(["/a/x", "/b/x", "/c/.."]).values())) == 3


def test_pod_members_become_containers_of_one_pod() -> None:
    found = exported(
        """
        services:
          web:
            image: web
            ports: ["8080:80"]
            volumes: ["data:/data"]
            deploy: {replicas: 2, placement: {constraints: [node.labels.a==1]}}
            x-swarmlet: {pod: front, tolerations: [{key: both}, {key: one}]}
          cache:
            image: cache
            tmpfs: ["/c"]
            stop_grace_period: 30s
            deploy: {replicas: 2, placement: {constraints: [node.labels.b==2]}}
            x-swarmlet: {pod: front, priority: 5, tolerations: [{key: both}]}
          other: {image: x, x-swarmlet: {placement: {affinity: [{service: web}]}}}
        volumes: {data: }
        """
    )

    deployment = only_manifest(found, "Deployment", "front-pod")["spec"]
    spec, labels = deployment["template"]["spec"], deployment["template"]["metadata"]["labels"]
    assert {container["name"] for container in spec["containers"]} == {"web", "cache"}
    assert {volume["name"] for volume in spec["volumes"]} == {"web-volume-0", "cache-volume-0"}
    assert (deployment["replicas"], spec["terminationGracePeriodSeconds"]) == (2, 30)
    assert spec["priorityClassName"] == "swarmlet-5"
    assert [toleration["key"] for toleration in spec["tolerations"]] == ["both"]
    (term,) = spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert {expression["key"] for expression in term["matchExpressions"]} == {"a", "b"}
    for name in ("web", "cache"):
        assert only_manifest(found, "Service", name)["spec"]["selector"].items() <= labels.items()
    other = only_manifest(found, "Deployment", "other")["spec"]["template"]["spec"]["affinity"]["podAffinity"]
    (beside,) = other["requiredDuringSchedulingIgnoredDuringExecution"]
    assert beside["labelSelector"]["matchLabels"].items() <= labels.items()
    assert "x-swarmlet.pod" in untranslated_keys(found)


def test_awaited_pod_member_becomes_an_init_container() -> None:
    found = exported(
        """
        services:
          a-web:
            image: web
            depends_on: {setup: {condition: service_completed_successfully}}
            x-swarmlet: {pod: front, priority: -5}
          b-cache: {image: cache, x-swarmlet: {pod: front}}
          setup:
            image: setup
            restart: on-failure:3
            tmpfs: [/scratch]
            depends_on: {unpack: {condition: service_completed_successfully}}
            healthcheck: {test: [CMD, ok]}
            x-swarmlet: {pod: front}
          unpack: {image: unpack, tmpfs: [/scratch], x-swarmlet: {pod: front, priority: 5}}
        """
    )

    spec = only_manifest(found, "Deployment", "front-pod")["spec"]["template"]["spec"]
    assert [container["name"] for container in spec["initContainers"]] == ["unpack", "setup"]
    assert {container["name"] for container in spec["containers"]} == {"a-web", "b-cache"}
    assert spec["priorityClassName"] == "swarmlet-5"
    assert [document["metadata"]["name"] for document in found.documents if document["kind"] == "PriorityClass"] == [
        "swarmlet-5"
    ]
    reported = {name: note.message for note in found.notes for name in note.services if note.key == "restart"}
    assert reported.keys() == {"setup", "unpack"}
    assert {name for note in found.notes for name in note.services if note.key == "healthcheck"} == {"setup"}
    assert "depends_on" not in untranslated_keys(found)


def test_terminating_sidecar_gets_a_note_that_it_is_restarted() -> None:
    found = exported(
        """
        services:
          web: {image: web, x-swarmlet: {pod: front}}
          aside: {image: x, restart: "no", x-swarmlet: {pod: front}}
          probe:
            image: y
            depends_on: [web]
            x-swarmlet: {pod: front}
          outside: {image: z, depends_on: {probe: {condition: service_completed_successfully}}}
        """
    )

    spec = only_manifest(found, "Deployment", "front-pod")["spec"]["template"]["spec"]
    assert {container["name"] for container in spec["containers"]} == {"web", "aside", "probe"}
    assert "initContainers" not in spec
    assert {name for note in found.notes for name in note.services if note.key == "restart"} == {"aside", "probe"}


def test_pod_of_only_terminating_members_becomes_a_job() -> None:
    found = exported(
        """
        services:
          first: {image: x, x-swarmlet: {pod: batch}}
          second:
            image: y
            restart: on-failure
            depends_on: {first: {condition: service_completed_successfully}}
            x-swarmlet: {pod: batch}
          last: {image: z, depends_on: {second: {condition: service_completed_successfully}}}
        """
    )

    job = only_manifest(found, "Job")["spec"]
    assert [container["name"] for container in job["template"]["spec"]["initContainers"]] == ["first"]
    assert [container["name"] for container in job["template"]["spec"]["containers"]] == ["second"]
    assert (job["backoffLimit"], job["template"]["spec"]["restartPolicy"]) == (0, "Never")
    assert {name for note in found.notes for name in note.services if "not retried" in note.message} == {"second"}


def test_a_pod_and_a_service_may_have_one_name() -> None:
    found = exported("services: {a: {image: x, x-swarmlet: {pod: front}}, front-pod: {image: x}}")

    names = {document["metadata"]["name"] for document in found.documents if document["kind"] == "Deployment"}
    assert "front-pod" in names and len(names) == 2


def test_job_is_exported_with_retries_per_completion() -> None:
    found = export_web(
        "scale: 5\nrestart: on-failure:1\nx-swarmlet: {job: {parallelism: 2, backoff: 5s, deadline: 1m}}"
    )

    assert kinds(found) == ["Job", "NetworkPolicy"]
    spec = only_manifest(found, "Job")["spec"]
    assert (spec["completions"], spec["parallelism"], spec["activeDeadlineSeconds"]) == (5, 2, 60)
    assert (spec["completionMode"], spec["backoffLimitPerIndex"], spec["maxFailedIndexes"]) == ("Indexed", 1, 0)
    assert spec["template"]["spec"]["restartPolicy"] == "Never"
    assert untranslated_keys(found) == {"x-swarmlet.job", "x-swarmlet.job.backoff", "deploy.replicas"}


def test_a_jobs_ports_are_noted() -> None:
    found = export_web("ports: ['80:80']\nx-swarmlet: {job: {}}")

    assert kinds(found) == ["Job", "NetworkPolicy"]
    assert untranslated_keys(found) == {"ports", "x-swarmlet.job"}


def test_a_job_with_a_schedule_is_a_cron_job() -> None:
    found = export_web(
        """
        x-swarmlet:
          job:
            schedule: "5 30 2 * * *"
            time_zone: Europe/Berlin
            concurrency: replace
            history: 3
        """
    )

    spec = only_manifest(found, "CronJob")["spec"]
    assert (spec["schedule"], spec["timeZone"], spec["concurrencyPolicy"]) == ("30 2 * * *", "Europe/Berlin", "Replace")
    assert (spec["successfulJobsHistoryLimit"], spec["failedJobsHistoryLimit"]) == (3, 3)
    assert untranslated_keys(found) == {"x-swarmlet.job.schedule"}
    assert (
        only_manifest(export_web("x-swarmlet: {job: {schedule: '@daily'}}"), "CronJob")["spec"]["timeZone"] == "Etc/UTC"
    )


def test_global_job_is_noted() -> None:
    assert "deploy.mode" in untranslated_keys(export_web("deploy: {mode: global-job}"))


def test_an_exclusive_service_is_a_stateful_set() -> None:
    found = export_web("x-swarmlet: {exclusive: true}")

    spec = only_manifest(found, "StatefulSet")["spec"]
    assert (spec["replicas"], spec["serviceName"]) == (1, "web")
    assert "Deployment" not in kinds(found)
    assert untranslated_keys(found) == {"deploy"}


@pytest.mark.parametrize(
    ("platform", "machine", "notes"),
    [("linux/arm64/v8", "arm64", {"platform"}), ("linux/x86_64", "amd64", set()), ("linux/aarch64", "arm64", set())],
)
def test_platform_becomes_node_affinity_on_os_and_arch_labels(platform: str, machine: str, notes: set[str]) -> None:
    found = export_web(f"platform: {platform}")

    required = pod_of_web(found)["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert required["nodeSelectorTerms"][0]["matchExpressions"][-1]["values"] == [machine]
    assert untranslated_keys(found) == notes


def test_values_invalid_in_kubernetes_are_noted() -> None:
    assert untranslated_keys(export_web("deploy: {placement: {constraints: ['node.labels.owner==team a']}}")) == {
        "deploy.placement.constraints"
    }
    assert untranslated_keys(export_web("x-swarmlet: {tolerations: [{key: 'a b', value: c}]}")) == {
        "x-swarmlet.tolerations"
    }


def test_an_image_in_the_cluster_s_registry_gets_a_note() -> None:
    found = exported("services: {web: {image: 'swarmlet.internal/shop/web:1'}}")

    assert "image" in untranslated_keys(found)


def test_a_changed_job_gets_a_new_name() -> None:
    jobs = [only_manifest(export_web(f"restart: 'no'\ncommand: [{argument}]"), "Job") for argument in "aab"]

    assert jobs[0]["metadata"]["name"] == jobs[1]["metadata"]["name"] != jobs[2]["metadata"]["name"]


def test_aliases_become_services_unless_they_are_ambiguous() -> None:
    found = export_web("networks: {default: {aliases: [www, db]}}\nlinks: ['db:sql']", others={"db": "x"})

    for alias, name in (("www", "web"), ("sql", "db"), ("db", "db")):
        assert only_manifest(found, "Service", alias)["spec"]["selector"]["app.kubernetes.io/name"] == name
    assert untranslated_keys(found) == {"networks"}


@pytest.mark.parametrize(
    ("keys", "includes_unready", "is_headless"),
    [
        ("", False, True),
        ("expose: [80]", False, False),
        ("expose: [80]\nvolumes: [/data]", True, True),
        ("expose: [80]\ncommand: [join, tasks.web]", True, True),
    ],
)
def test_only_clustered_replicas_are_named_before_they_are_ready(
    keys: str, includes_unready: bool, is_headless: bool
) -> None:
    spec = only_manifest(export_web(f"deploy: {{replicas: 3}}\n{keys}"), "Service")["spec"]

    assert ("publishNotReadyAddresses" in spec, "clusterIP" in spec) == (includes_unready, is_headless)


def test_different_volumes_never_get_the_same_claim() -> None:
    """kubernetes/kubernetes#41153: a claim is named TEMPLATE-WORKLOAD-ORDINAL."""
    found = exported(
        """
        services:
          db: {image: x, volumes: ['data_old:/d'], x-swarmlet: {volume_mode: per-replica}}
          old-db: {image: x, volumes: ['data:/d'], x-swarmlet: {volume_mode: per-replica}}
          web: {image: x, volumes: ['data_old_db_1:/d']}
        volumes: {data: , data_old: , data_old_db_1: }
        """
    )

    assert kinds(found).count("PersistentVolumeClaim") == 3


def test_unicode_line_breaks_survive_as_yaml() -> None:
    assert r'"a\Nb"' in kubernetes.render_export_yaml(export_web(r'environment: {TEXT: "a\x85b"}'))
