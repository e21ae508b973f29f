"""The Kubernetes objects that a migration derives from an export."""

from base64 import b64encode
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from swarmlet.model.kubernetes import ExportedFile

Object = dict[str, Any]
OWNER_LABEL = "swarmlet.io/migration"
COPIER_LABEL = "swarmlet.io/copier"
CLAIM = "PersistentVolumeClaim"
WORKLOAD_KINDS = ("Deployment", "StatefulSet", "DaemonSet", "Job")
DEFERRED_KINDS = ("Ingress", "CronJob", "HorizontalPodAutoscaler")
COPY_CONTAINER = "copy"
CLAIMS_PATH = "/claims"
UNPRIVILEGED = {
    "runAsUser": 65534,
    "runAsGroup": 65534,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
"""The security context for pulling an application's image, whose `true` may be any program."""


def name_of(document: Object) -> str:
    """Return a name as kubectl takes it, such as `service/web`."""
    return f"{document['kind'].lower()}/{document['metadata']['name']}"


def is_bound(claim: Object) -> bool:
    """Return whether a claim has storage."""
    return bool(claim["spec"].get("volumeName"))


def is_entry_point(document: Object) -> bool:
    """Return whether an object must wait for the commit, because it lets clients or a schedule write data."""
    is_published = document["kind"] == "Service" and document["spec"].get("type") in ("LoadBalancer", "NodePort")
    return is_published or document["kind"] in DEFERRED_KINDS


def mark_owner(document: Object, migration: str) -> Object:
    """Return an object with the label that allows the migration to change or delete it."""
    labels = document["metadata"].get("labels", {}) | {OWNER_LABEL: migration}
    return document | {"metadata": document["metadata"] | {"labels": labels}}


def fill_files(document: Object, values: Mapping[ExportedFile, bytes]) -> Object:
    """Return a Secret or ConfigMap with the content of its files, given that for each file."""
    for file, content in values.items():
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
    """Return the pods that receive the data of some claims.

    A claim's first pod decides its node or zone. So claims that a workload mounts together share a pod, which is placed
    like that workload. It also pulls the workload's images, so that a failed pull shows before the downtime.
    """
    pods = list(list_pods(documents))

    # Each pod merges the groups from which it mounts a claim.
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


def list_pods(documents: Sequence[Object]) -> Iterator[tuple[Object, set[str]]]:
    """Yield the spec and the claims of each distinct pod."""
    for document in documents:
        if document["kind"] not in (*WORKLOAD_KINDS, "CronJob"):
            continue
        spec = document["spec"].get("jobTemplate", document)["spec"]
        pod = spec["template"]["spec"]
        templates = spec.get("volumeClaimTemplates", ())
        prefixes = [f"{template['metadata']['name']}-{document['metadata']['name']}" for template in templates]

        # A StatefulSet that was scaled down has more claims than replicas, but each claim is one of the documents.
        first_ordinal = spec.get("ordinals", {}).get("start", 0)
        ordinal_count = len(documents) if templates else 1
        for ordinal in range(first_ordinal, first_ordinal + ordinal_count):
            yield pod, claims_of(pod) | {f"{prefix}-{ordinal}" for prefix in prefixes}


def _build_copier(name: str, claims: Sequence[str], users: Sequence[Object], image: str) -> Object:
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
    for pod in users:
        node_selector.update(pod.get("nodeSelector", {}))
        if "nodeAffinity" in pod.get("affinity", {}):
            affinity["nodeAffinity"] = pod["affinity"]["nodeAffinity"]
    apart = {"labelSelector": {"matchLabels": {COPIER_LABEL: "true"}}, "topologyKey": "kubernetes.io/hostname"}
    spread = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": apart}]}

    spec = {
        "containers": [copy_container, *_build_pull_containers(users)],
        "volumes": volumes,
        "nodeSelector": node_selector,
        "tolerations": users[0].get("tolerations", []) if users else [],
        "affinity": affinity | {"podAntiAffinity": spread},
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


def _build_pull_containers(pods: Sequence[Object]) -> list[Object]:
    """Return a container for each image of the pods, which does nothing once its image is pulled."""
    images = set()
    for pod in pods:
        for container in pod["containers"] + pod.get("initContainers", []):
            images.add(container["image"])
    return [
        {"name": f"pull-{index}", "image": image, "command": ["true"], "securityContext": UNPRIVILEGED}
        for index, image in enumerate(sorted(images))
    ]
