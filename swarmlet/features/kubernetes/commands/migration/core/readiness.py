"""Whether Kubernetes' objects are ready, and why not."""

from collections.abc import Iterator, Sequence

from swarmlet.features.kubernetes.commands.migration.core.objects import (
    CLAIM,
    COPY_CONTAINER,
    Object,
    claims_of,
    name_of,
)

STARTING_REASONS = ("ContainerCreating", "PodInitializing")
EVENTS_PER_OBJECT_MAX = 2


def is_ready(document: Object) -> bool:
    """Return whether a workload is rolled out, a Job has completed, or a pod that receives volume data is ready."""
    status = document.get("status", {})
    if document["kind"] == "Pod":
        return _is_copier_ready(status)
    if document["kind"] == "Job":
        return "completionTime" in status

    if document["kind"] == "DaemonSet":
        desired = status.get("desiredNumberScheduled")
        count_fields = ("numberReady", "updatedNumberScheduled")
    else:
        desired = document["spec"]["replicas"]
        count_fields = ("readyReplicas", "updatedReplicas")
    is_observed = status.get("observedGeneration") == document["metadata"]["generation"]
    return is_observed and all(status.get(field, 0) == desired for field in count_fields)


def _is_copier_ready(status: Object) -> bool:
    """Return whether the pod that receives volume data has pulled all its images and runs its copy container."""
    is_copy_container_running = False
    for container in status.get("containerStatuses", ()):
        state = container["state"]
        # The other containers only pull an image and run `true`, which the image may lack. These two errors occur after
        # the pull, so they count as success.
        if "waiting" in state and state["waiting"].get("reason") not in ("CreateContainerError", "RunContainerError"):
            return False
        if container["name"] == COPY_CONTAINER:
            is_copy_container_running = "running" in state
    return is_copy_container_running


def find_dependents(owner: Object, objects: Sequence[Object]) -> Iterator[Object]:
    """Yield an object, its ReplicaSets, its pods and their claims."""
    yield owner
    for candidate in objects:
        owner_references = candidate["metadata"].get("ownerReferences", ())
        if any(reference["uid"] == owner["metadata"]["uid"] for reference in owner_references):
            # Recurse along the owner references: from a Deployment to its ReplicaSets, and on to their pods.
            yield from find_dependents(candidate, objects)
        elif candidate["kind"] == CLAIM and candidate["metadata"]["name"] in claims_of(owner["spec"]):
            yield candidate


def list_containers(pod: Object) -> list[Object]:
    """Return the statuses of a pod's containers."""
    status = pod.get("status", {})
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def exit_code_of(container: Object) -> int:
    """Return the status with which a container last exited; 0 if it never has."""
    ended = container["state"].get("terminated") or container.get("lastState", {}).get("terminated", {})
    return int(ended.get("exitCode", 0))


def explain(related: Sequence[Object], events: Sequence[Object]) -> Iterator[str]:
    """Yield the reasons why a workload is not ready.

    `related` is the workload with its ReplicaSets, pods and claims. `events` are the namespace's warning events.
    """
    for document in related:
        for container in list_containers(document):
            waiting = container["state"].get("waiting", {})
            if code := exit_code_of(container):
                yield f"container {container['name']} exited with status {code}"
            elif waiting and waiting.get("reason") not in STARTING_REASONS:
                yield f"container {container['name']}: {waiting.get('reason')}: {waiting.get('message', '')}"
        if document["kind"] == CLAIM and document["status"].get("phase") != "Bound":
            yield f"{name_of(document)} has no storage"

        own_events = [event for event in events if event["involvedObject"].get("uid") == document["metadata"]["uid"]]
        for event in own_events[-EVENTS_PER_OBJECT_MAX:]:
            yield event.get("message", "").strip()
