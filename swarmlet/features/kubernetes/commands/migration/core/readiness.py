"""Whether Kubernetes' objects are ready, which of them may start, and why a wait cannot succeed."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from swarmlet.features.kubernetes.commands.migration.core.objects import CLAIM, Object, claims_of, is_bound, name_of
from swarmlet.model.kubernetes import ExportedWorkload
from swarmlet.model.spec import DependencyCondition

STARTING_REASONS = ("ContainerCreating", "PodInitializing")
START_ERRORS = ("CreateContainerError", "RunContainerError", "StartError")
"""The reasons for a container whose image was pulled, and whose command could not be started."""
PROVISIONING_EVENTS = ("TriggeredScaleUp", "Nominated", "Provisioning", "ExternalProvisioning")
"""The events with which Cluster Autoscaler and Karpenter announce a new node, and provisioners a new disk."""
EVENTS_PER_OBJECT_MAX = 2


class Namespace:
    """The objects of a namespace at one moment: workloads, ReplicaSets, pods, claims and events."""

    def __init__(self, objects: Sequence[Object]) -> None:
        self._events = [document for document in objects if document["kind"] == "Event"]
        self._objects = {name_of(document): document for document in objects if document["kind"] != "Event"}

    def is_ready(self, workload: ExportedWorkload) -> bool:
        """Return whether a workload has completed if it must, and otherwise whether all its pods are ready."""
        return self._meets(
            workload.name, DependencyCondition.COMPLETED if workload.must_complete else DependencyCondition.HEALTHY
        )

    def may_start(self, workload: ExportedWorkload, applied_names: Collection[str]) -> bool:
        """Return whether all of a workload's dependencies have been applied, and meet their conditions."""
        return all(
            dependency.workload in applied_names and self._meets(dependency.workload, dependency.condition)
            for dependency in workload.dependencies
        )

    def has_failed(self, name: str) -> bool:
        """Return whether a Job or a temporary pod has failed, which Kubernetes never retries."""
        document = self._objects.get(name)
        if document is None:
            return False
        if document["kind"] == "Pod":
            return document["status"].get("phase") == "Failed" or any(map(exit_code_of, list_containers(document)))
        # A Job gets `FailureTarget` first, and `Failed` only once all its pods have ended.
        return any(_find_condition(document, kind).get("status") == "True" for kind in ("FailureTarget", "Failed"))

    def is_stuck(self, name: str) -> bool:
        """Return whether Kubernetes is only repeating a step that fails: creating, placing, pulling or starting."""
        related = self.list_related(name)
        pods = [document for document in related if document["kind"] == "Pod"]
        if not pods:
            return any(event.get("reason") == "FailedCreate" for event in self._list_events(related))
        for pod in pods:
            if self._has_no_place(pod):
                return True
            for container in list_containers(pod):
                is_harmless = name_of(pod) == name and _has_run_its_trial(container)
                if not is_harmless and (_describe_waiting(container) or _is_between_restarts(container)):
                    return True
        return False

    def list_related(self, name: str) -> list[Object]:
        """Return an object with its ReplicaSets, its pods and their claims, or an empty list if it does not exist."""
        owner = self._objects.get(name)
        return list(_find_dependents(owner, self._objects)) if owner else []

    def explain(self, name: str) -> Iterator[str]:
        """Yield the reasons why a workload is not ready."""
        for document in self.list_related(name):
            for container in list_containers(document):
                if code := exit_code_of(container):
                    yield f"container {container['name']} exited with status {code}"
                elif waiting := _describe_waiting(container):
                    yield f"container {container['name']}: {waiting}"
            if document["kind"] == CLAIM and not is_bound(document):
                yield f"{name_of(document)} has no storage"

            warnings = [event for event in self._list_events([document]) if event.get("type") == "Warning"]
            for event in warnings[-EVENTS_PER_OBJECT_MAX:]:
                yield event.get("message", "").strip()

    def _meets(self, name: str, condition: DependencyCondition) -> bool:
        """Return whether all pods of a workload meet a condition. A completed Job meets every condition."""
        document = self._objects.get(name)
        if document is None:
            return False
        status = document.get("status", {})
        if document["kind"] == "Pod":
            return _is_temporary_pod_ready(document)
        if "completionTime" in status or condition is DependencyCondition.COMPLETED:
            return "completionTime" in status

        if document["kind"] == "Job":
            # `restart: "no"` also makes a Job of a server, which never completes.
            desired = document["spec"]["parallelism"]
            ready = status.get("ready", 0) + status.get("succeeded", 0)
        elif status.get("observedGeneration") != document["metadata"]["generation"]:
            return False
        elif document["kind"] == "DaemonSet":
            desired = status["desiredNumberScheduled"]
            ready = min(status.get("numberReady", 0), status.get("updatedNumberScheduled", 0))
        else:
            desired = document["spec"]["replicas"]
            ready = min(status.get("readyReplicas", 0), status.get("updatedReplicas", 0))
        if condition is DependencyCondition.HEALTHY:
            return bool(ready >= desired)

        phases = [related.get("status", {}).get("phase") for related in self.list_related(name)]
        return bool(phases.count("Running") + phases.count("Succeeded") >= desired)

    def _has_no_place(self, pod: Object) -> bool:
        """Return whether no node can take a pod, and nothing is adding a node, a disk or room for it."""
        is_unschedulable = _find_condition(pod, "PodScheduled").get("reason") == "Unschedulable"
        is_preempting = "nominatedNodeName" in pod["status"]
        if not is_unschedulable or is_preempting:
            return False
        pending_objects = [pod]
        for document in self.list_related(name_of(pod)):
            if document["kind"] == CLAIM and not is_bound(document):
                pending_objects.append(document)
        return not any(event.get("reason") in PROVISIONING_EVENTS for event in self._list_events(pending_objects))

    def _list_events(self, documents: Sequence[Object]) -> list[Object]:
        uids = {document["metadata"]["uid"] for document in documents}
        return [event for event in self._events if event["involvedObject"].get("uid") in uids]


def list_containers(pod: Object) -> list[Object]:
    """Return the statuses of a pod's containers."""
    status = pod.get("status", {})
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def exit_code_of(container: Object) -> int:
    """Return the status with which a container's command last exited; 0 if it never has, or could not be started."""
    ended = container["state"].get("terminated") or container.get("lastState", {}).get("terminated", {})
    return 0 if ended.get("reason") in START_ERRORS else int(ended.get("exitCode", 0))


def _is_temporary_pod_ready(pod: Object) -> bool:
    """Return whether a copier or a trial pod has pulled all its images, and runs its first container."""
    first_name = pod["spec"]["containers"][0]["name"]
    is_first_running = False
    for container in list_containers(pod):
        if container["name"] == first_name:
            is_first_running = "running" in container["state"]
        elif not _has_run_its_trial(container):
            return False
    return is_first_running


def _has_run_its_trial(container: Object) -> bool:
    """Return whether a container of a trial pod has tried to run `true`, which its image may lack."""
    state = container["state"]
    return "terminated" in state or state.get("waiting", {}).get("reason") in START_ERRORS


def _describe_waiting(container: Object) -> str:
    """Return the error that keeps a container from running, such as a failed pull or a crash loop, or ""."""
    waiting = container["state"].get("waiting")
    if not waiting or waiting.get("reason") in STARTING_REASONS:
        return ""
    return f"{waiting.get('reason')}: {waiting.get('message', '')}"


def _is_between_restarts(container: Object) -> bool:
    """Return whether a container has failed again. The kubelet reports `CrashLoopBackOff` only some time later."""
    ended = container["state"].get("terminated", {})
    return bool(ended.get("exitCode") and container.get("restartCount"))


def _find_condition(document: Object, kind: str) -> Object:
    conditions = document.get("status", {}).get("conditions", ())
    return next((condition for condition in conditions if condition["type"] == kind), {})


def _find_dependents(owner: Object, objects: Mapping[str, Object]) -> Iterator[Object]:
    yield owner
    claims = claims_of(owner["spec"])
    for candidate in objects.values():
        owner_references = candidate["metadata"].get("ownerReferences", ())
        if any(reference["uid"] == owner["metadata"]["uid"] for reference in owner_references):
            # Recurse along the owner references: from a Deployment to its ReplicaSets, and on to their pods.
            yield from _find_dependents(candidate, objects)
        elif candidate["kind"] == CLAIM and candidate["metadata"]["name"] in claims:
            yield candidate
