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


def is_ready(found: Object) -> bool:
    """Return whether a workload is rolled out, a Job has completed, or a copier runs and has pulled its images."""
    status = found.get("status", {})
    if found["kind"] == "Pod":
        return _is_copier_ready(status)
    if found["kind"] == "Job":
        return "completionTime" in status

    if found["kind"] == "DaemonSet":
        desired = status.get("desiredNumberScheduled")
        counts = ("numberReady", "updatedNumberScheduled")
    else:
        desired = found["spec"]["replicas"]
        counts = ("readyReplicas", "updatedReplicas")
    is_observed = status.get("observedGeneration") == found["metadata"]["generation"]
    return is_observed and all(status.get(count, 0) == desired for count in counts)


def _is_copier_ready(status: Object) -> bool:
    is_copying = False
    for container in status.get("containerStatuses", ()):
        state = container["state"]
        # These errors come after the pull: an image need not have the command `true`.
        if "waiting" in state and state["waiting"].get("reason") not in ("CreateContainerError", "RunContainerError"):
            return False
        if container["name"] == COPY_CONTAINER:
            is_copying = "running" in state
    return is_copying


def find_dependents(owner: Object, objects: Sequence[Object]) -> Iterator[Object]:
    """Yield an object, its ReplicaSets, its pods and their claims."""
    yield owner
    for candidate in objects:
        owner_references = candidate["metadata"].get("ownerReferences", ())
        if any(reference["uid"] == owner["metadata"]["uid"] for reference in owner_references):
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
    """Yield the reasons why a workload is not ready, given its `find_dependents` and the namespace's warnings."""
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
        for event in own_events[-2:]:
            yield event.get("message", "").strip()
