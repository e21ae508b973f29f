"""Build the Kubernetes objects of a migration, including its temporary pods: copiers and trial pods."""

from base64 import b64encode
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from swarmlet.features.kubernetes.core.document import name_of as name_of
from swarmlet.features.kubernetes.core.security import UNPRIVILEGED
from swarmlet.model.kubernetes import ExportedFile

Object = dict[str, Any]
"""A Kubernetes object as parsed JSON."""
OWNER_LABEL = "swarmlet.io/migration"
COPIER_LABEL = "swarmlet.io/copier"
CLAIM = "PersistentVolumeClaim"
WORKLOAD_KINDS = ("Deployment", "StatefulSet", "DaemonSet", "Job")
DEFERRED_KINDS = ("Ingress", "CronJob", "HorizontalPodAutoscaler")
COPY_CONTAINER = "copy"
CLAIMS_PATH = "/claims"
PLACEHOLDER_CONTAINER = "swarmlet-placeholder"
TRIAL_FIELDS = ("name", "image", "imagePullPolicy", "securityContext")
"""The fields that a container keeps in a trial pod. Without mounts and variables, it gets no data and no secrets.

It has the privileges of the real container, because those decide whether Kubernetes admits the pod.
"""


def is_bound(claim: Object) -> bool:
    """Return whether a PersistentVolumeClaim is bound to a PersistentVolume."""
    return bool(claim["spec"].get("volumeName"))


def is_entry_point(document: Object) -> bool:
    """Return whether an object lets clients or a schedule write data.

    Such objects are applied only after the migration has committed, because a rollback would lose those writes.
    """
    is_published = document["kind"] == "Service" and document["spec"].get("type") in ("LoadBalancer", "NodePort")
    return is_published or document["kind"] in DEFERRED_KINDS


def mark_owner(document: Object, migration: str) -> Object:
    """Return an object with the label that allows the migration to change or delete it."""
    labels = document["metadata"].get("labels", {}) | {OWNER_LABEL: migration}
    return document | {"metadata": document["metadata"] | {"labels": labels}}


def fill_files(document: Object, contents: Mapping[ExportedFile, bytes]) -> Object:
    """Return a Secret or ConfigMap with the contents of its files filled in. Other objects are returned unchanged."""
    for file, content in contents.items():
        if (file.kind, file.name) == (document["kind"], document["metadata"]["name"]):
            field = "data" if file.kind == "Secret" else "binaryData"
            document = document | {field: document.get(field, {}) | {file.key: b64encode(content).decode()}}
    return document


def claims_of(pod: Object) -> set[str]:
    """Return the names of the claims in a pod's spec."""
    claims = set()
    for volume in pod.get("volumes", ()):
        if "persistentVolumeClaim" in volume:
            claims.add(volume["persistentVolumeClaim"]["claimName"])
    return claims


def build_copiers(documents: Sequence[Object], claims: Collection[str], image: str, run: str) -> list[Object]:
    """Return the copiers, which are the temporary pods that receive the data of `claims`.

    The first pod that mounts a claim decides the node or zone of its storage. Claims that a workload mounts together
    therefore share one copier, which is scheduled like that workload.
    """
    pods = list(list_pods(documents))

    # Start with one group per claim, then merge the groups whose claims are mounted by the same pod.
    groups = [{claim} for claim in claims]
    for _, mounted_claims in pods:
        merged_group = set[str]()
        other_groups = []
        for group in groups:
            if group & mounted_claims:
                merged_group |= group
            else:
                other_groups.append(group)
        groups = [*other_groups, merged_group] if merged_group else other_groups

    copiers = []
    for index, group in enumerate(groups):
        users = [pod for pod, mounted_claims in pods if mounted_claims & group]
        copiers.append(_build_copier(f"swarmlet-copy-{run}-{index}", sorted(group), users, image))
    return copiers


def build_trial_pods(documents: Sequence[Object], image: str, run: str) -> list[Object]:
    """Return a pod for each replica of each workload, whose containers only run `true`.

    With these pods, Kubernetes itself decides before the downtime whether it admits and places the real ones and can
    pull their images. A DaemonSet gets a single pod.
    """
    document_names = set(map(name_of, documents))
    pods = []
    for workload in documents:
        if workload["kind"] not in WORKLOAD_KINDS:
            continue
        spec = workload["spec"]
        workload_name = workload["metadata"]["name"]
        replicas = spec.get("replicas", spec.get("parallelism", 1))
        first_ordinal = spec.get("ordinals", {}).get("start", 0)
        for ordinal in range(first_ordinal, first_ordinal + replicas):
            pod_spec = _build_trial_spec(spec["template"]["spec"], image)
            # A claim ties the pod to the node or zone of its storage, even though no container mounts it.
            for template in spec.get("volumeClaimTemplates", ()):
                volume_name = template["metadata"]["name"]
                claim = {"claimName": f"{volume_name}-{workload_name}-{ordinal}"}
                if f"{CLAIM.lower()}/{claim['claimName']}" in document_names:
                    pod_spec["volumes"].append({"name": volume_name, "persistentVolumeClaim": claim})
            # The labels are kept for the placement rules.
            metadata = spec["template"]["metadata"] | {"name": f"{workload_name}-trial-{run}-{ordinal}"}
            pods.append({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec})
    return pods


def list_pods(documents: Sequence[Object]) -> Iterator[tuple[Object, set[str]]]:
    """Yield the pod spec and the claim names of each workload's pod; for a StatefulSet, once per ordinal."""
    for document in documents:
        if document["kind"] not in (*WORKLOAD_KINDS, "CronJob"):
            continue
        # A CronJob nests its Job's spec in `jobTemplate`. The other kinds have the pod template in their own spec.
        workload = document["spec"].get("jobTemplate", document)
        spec = workload["spec"]
        pod = spec["template"]["spec"]
        templates = spec.get("volumeClaimTemplates", ())
        claim_prefixes = [f"{template['metadata']['name']}-{document['metadata']['name']}" for template in templates]

        # A service that was scaled down still has the claims of former replicas, with ordinals beyond `replicas`.
        # Each claim is one of the documents, so trying as many ordinals as there are documents is enough.
        first_ordinal = spec.get("ordinals", {}).get("start", 0)
        ordinal_count = len(documents) if templates else 1
        for ordinal in range(first_ordinal, first_ordinal + ordinal_count):
            yield pod, claims_of(pod) | {f"{prefix}-{ordinal}" for prefix in claim_prefixes}


def _build_copier(name: str, claims: Sequence[str], workload_pods: Sequence[Object], image: str) -> Object:
    """Build a pod that mounts `claims` and sleeps, so that `kubectl exec` can stream data into them."""
    volumes = []
    mounts = []
    for index, claim in enumerate(claims):
        volume_name = f"claim-{index}"
        volumes.append({"name": volume_name, "persistentVolumeClaim": {"claimName": claim}})
        mounts.append({"name": volume_name, "mountPath": f"{CLAIMS_PATH}/{claim}"})
    copy_container = {
        "name": COPY_CONTAINER,
        "image": image,
        "command": ["sleep", "infinity"],
        "securityContext": {"runAsUser": 0, "allowPrivilegeEscalation": False},
        "volumeMounts": mounts,
    }

    # The copier is placed like the pods that will use its claims, and away from other copiers.
    affinity = {}
    node_selector = {}
    for pod in workload_pods:
        node_selector.update(pod.get("nodeSelector", {}))
        if "nodeAffinity" in pod.get("affinity", {}):
            affinity["nodeAffinity"] = pod["affinity"]["nodeAffinity"]
    copiers_on_same_node = {
        "labelSelector": {"matchLabels": {COPIER_LABEL: "true"}},
        "topologyKey": "kubernetes.io/hostname",
    }
    avoid_other_copiers = {
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": copiers_on_same_node}]
    }

    spec = {
        "containers": [copy_container],
        "volumes": volumes,
        "nodeSelector": node_selector,
        "tolerations": workload_pods[0].get("tolerations", []) if workload_pods else [],
        "affinity": affinity | {"podAntiAffinity": avoid_other_copiers},
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {COPIER_LABEL: "true"}},
        "spec": spec,
    }


def _build_trial_spec(pod: Object, image: str) -> Object:
    """Build the spec of a trial pod. Its first container keeps running, so that the pod keeps its reservations."""
    placeholder = {
        "name": PLACEHOLDER_CONTAINER,
        "image": image,
        "command": ["sleep", "infinity"],
        "securityContext": UNPRIVILEGED,
    }
    containers: list[Object] = [placeholder]
    for container in pod["containers"]:
        kept_fields = (*TRIAL_FIELDS, "resources", "ports")
        containers.append({field: container[field] for field in kept_fields if field in container})
    # Init containers become regular ones, because an image that lacks `true` would block the pod.
    for container in pod.get("initContainers", ()):
        containers.append({field: container[field] for field in TRIAL_FIELDS if field in container})
    for container in containers[1:]:
        container["command"] = ["true"]

    return pod | {
        "containers": containers,
        "initContainers": [],
        "volumes": list(pod.get("volumes", ())),
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        # Its PriorityClass may not exist yet, and a trial must not evict other pods.
        "priorityClassName": "",
    }
