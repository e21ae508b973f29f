"""Store a migration's progress in Kubernetes, and start or delete its workloads there."""

import hashlib
import json
import math
import time
from collections.abc import Callable, Iterator, Sequence

from swarmlet.cli.output import ProgressPrinter
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.kubernetes.commands.migration.core import readiness
from swarmlet.features.kubernetes.commands.migration.core.objects import OWNER_LABEL, WORKLOAD_KINDS, Object, name_of
from swarmlet.features.kubernetes.commands.migration.core.plan import Record
from swarmlet.features.kubernetes.commands.migration.core.readiness import Namespace
from swarmlet.features.kubernetes.commands.migration.core.startup import Outcome, Startup
from swarmlet.features.kubernetes.commands.migration.programs import REQUEST_TIMEOUT_S, Kubectl
from swarmlet.model.kubernetes import ExportedWorkload

POLL_S = 1.0
REASONS_MAX = 4
EXPLAIN_AFTER_S = 15.0
EXPLAIN_INTERVAL_S = 60.0
"""How often a stalled wait prints why workloads are not ready, since the stack may be down meanwhile."""
SUMMARIES = {
    Outcome.FAILED: "failed in Kubernetes: {names}",
    Outcome.STUCK: "keeps failing in Kubernetes: {names}",
    Outcome.TIMED_OUT: "not ready after {timeout_s:g} s: {names}",
}


class RecordStore:
    """The ConfigMap with a stack's `Record`. A write fails if another command has written since the last read."""

    def __init__(self, kubectl: Kubectl, stack: str) -> None:
        # The stack's name is hashed, because it may not be a valid name in Kubernetes.
        name = f"swarmlet-migration-{hashlib.sha256(stack.encode()).hexdigest()[:10]}"
        self._kubectl = kubectl
        self._stack = stack
        self._metadata = {"name": name}

    def read(self) -> Record | None:
        """Return the record, or None if no migration has begun."""
        # There is at most one. Its `resourceVersion` is kept, to make the next write a compare-and-swap.
        for config_map in self._kubectl.get("configmap", self._metadata["name"]):
            self._metadata["resourceVersion"] = config_map["metadata"]["resourceVersion"]
            return Record.model_validate_json(config_map["data"]["record"])
        return None

    def write(self, record: Record) -> None:
        """Store the record. Kubernetes rejects the write if its `resourceVersion` is outdated."""
        data = {"stack": self._stack, "record": record.model_dump_json()}
        document = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": self._metadata, "data": data}
        verb = "replace" if "resourceVersion" in self._metadata else "create"
        stored = self._kubectl.send("record the migration's progress", [document], verb, "--output=json")
        self._metadata["resourceVersion"] = json.loads(stored)["metadata"]["resourceVersion"]


def delete_workloads(kubectl: Kubectl, migration: str, timeout_s: float) -> None:
    """Delete a migration's workloads and temporary pods, and wait until all pods have ended. Claims are kept."""
    selection = (",".join((*WORKLOAD_KINDS, "Pod")), f"--selector={OWNER_LABEL}={migration}", "--cascade=foreground")
    kubectl.run("stop the pods in Kubernetes", "delete", *selection, timeout_s=max(timeout_s, REQUEST_TIMEOUT_S))


def start_in_order(
    kubectl: Kubectl,
    workloads: Sequence[ExportedWorkload],
    apply: Callable[[Sequence[str]], None],
    progress: ProgressPrinter,
    timeout_s: float,
    stable_s: float = 0.0,
) -> None:
    """Apply workloads in the order of their dependencies, and wait until all have been ready for `stable_s`.

    Raises:
        ActionFailed: With the reasons, as soon as one cannot become ready, or after `timeout_s` without progress.
    """
    workload_kinds = {workload.name.partition("/")[0] for workload in workloads}
    kinds = ",".join(sorted(workload_kinds | {"replicaset", "pod", "pvc", "event"}))
    startup = Startup(workloads, timeout_s, stable_s, time.monotonic())
    explained_at = -math.inf
    while workloads:  # without workloads there is nothing to wait for; otherwise the loop returns or raises
        namespace = Namespace(kubectl.get(kinds))
        step = startup.advance(namespace, time.monotonic())
        if step.outcome is Outcome.READY:
            return
        if step.outcome is not Outcome.WAITING:
            summary = SUMMARIES[step.outcome].format(names=", ".join(step.unready), timeout_s=timeout_s)
            raise ActionFailed("NotReady", "\n".join((summary, *_explain(kubectl, namespace, step.unready))))

        if step.to_apply:
            apply(step.to_apply)
        if step.unready:
            progress.update(f"waiting for {', '.join(step.unready)}")
        if progress.stalled_s >= EXPLAIN_AFTER_S and time.monotonic() - explained_at >= EXPLAIN_INTERVAL_S:
            explained_at = time.monotonic()
            for reason in _explain(kubectl, namespace, step.unready):
                progress.update(escape_unprintable(reason))
        time.sleep(POLL_S)


def start_temporary_pods(kubectl: Kubectl, pods: Sequence[Object], progress: ProgressPrinter, timeout_s: float) -> None:
    """Start copiers or trial pods, all at once, and wait until they are ready. Raises `ActionFailed`."""
    workloads = [ExportedWorkload(name=name_of(pod)) for pod in pods]
    start_in_order(kubectl, workloads, lambda _names: kubectl.apply(pods), progress, timeout_s)


def _explain(kubectl: Kubectl, namespace: Namespace, names: Sequence[str]) -> Iterator[str]:
    """Yield the reasons why each workload is not ready, from container statuses, events and logs."""
    for name in names:
        reasons = list(dict.fromkeys(namespace.explain(name)))[:REASONS_MAX]
        # Show the log now, because the rollback that follows deletes the pods and their logs.
        reasons += _read_failure_log(kubectl, namespace.list_related(name))
        for reason in reasons:
            yield f"{name}: {reason}"


def _read_failure_log(kubectl: Kubectl, pods: Sequence[Object]) -> list[str]:
    """Return the end of the log of the first container that has failed, if it can be read."""
    for pod in pods:
        for container in readiness.list_containers(pod):
            if not readiness.exit_code_of(container):
                continue
            try:
                log = kubectl.run("read a log", "logs", name_of(pod), container["name"], "--tail=5")
            except ActionFailed:
                return []
            return [f"log: {line}" for line in log.splitlines()]
    return []
