"""Store a migration's progress in Kubernetes, and delete or wait for its workloads there."""

import hashlib
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress

from swarmlet.cli.output import ProgressPrinter
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.kubernetes.commands.migration.core import readiness
from swarmlet.features.kubernetes.commands.migration.core.objects import OWNER_LABEL, WORKLOAD_KINDS, Object, name_of
from swarmlet.features.kubernetes.commands.migration.core.plan import Record
from swarmlet.features.kubernetes.commands.migration.programs import REQUEST_TIMEOUT_S, Kubectl

POLL_S = 2.0
REASONS_MAX = 4
EXPLAIN_INTERVAL_S = 60.0
"""How often a wait prints why objects are not ready, since the stack may be down until the timeout."""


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
    """Delete a migration's workloads and data-copying pods, and wait until all pods have ended. Claims are kept."""
    selection = (",".join((*WORKLOAD_KINDS, "Pod")), f"--selector={OWNER_LABEL}={migration}", "--cascade=foreground")
    kubectl.run("stop the pods in Kubernetes", "delete", *selection, timeout_s=max(timeout_s, REQUEST_TIMEOUT_S))


def wait_until_ready(
    kubectl: Kubectl, documents: Sequence[Object], progress: ProgressPrinter, timeout_s: float, stable_s: float = 0.0
) -> None:
    """Wait until objects have been ready for `stable_s`.

    Raises:
        ActionFailed: With the reasons, if no further object has become ready for `timeout_s`.
    """
    names = [name_of(document) for document in documents]
    started_at = time.monotonic()
    last_unready_at = started_at
    last_explained_at = started_at
    last_progress_at = started_at
    fewest_waiting = len(names)
    while names:  # without objects there is nothing to wait for; otherwise the loop ends by returning or raising
        existing = {name_of(document): document for document in kubectl.get(*names)}
        waiting = [name for name in names if name not in existing or not readiness.is_ready(existing[name])]
        if waiting:
            now = time.monotonic()
            last_unready_at = now
            progress.update(f"waiting for {', '.join(waiting)}")
            unready = [existing[name] for name in waiting if name in existing]

            # The timeout restarts whenever fewer objects are waiting than ever before.
            if len(waiting) < fewest_waiting:
                fewest_waiting = len(waiting)
                last_progress_at = now
            if now - last_progress_at >= timeout_s:
                summary = f"not ready after {timeout_s:g} s: {', '.join(waiting)}"
                raise ActionFailed("NotReady", "\n".join((summary, *_explain(kubectl, unready))))
            if now - last_explained_at >= EXPLAIN_INTERVAL_S:
                last_explained_at = now
                with suppress(ActionFailed):
                    for reason in _explain(kubectl, unready):
                        progress.update(escape_unprintable(reason))
        elif time.monotonic() - last_unready_at >= stable_s:
            return
        time.sleep(POLL_S)


def _explain(kubectl: Kubectl, waiting: Sequence[Object]) -> Iterator[str]:
    """Yield the reasons why each workload is not ready, from container statuses, events and logs."""
    objects = kubectl.get("replicasets,pods,pvc")
    events = kubectl.get("events", "--field-selector=type=Warning")
    for workload in waiting:
        related = list(readiness.find_dependents(workload, objects))
        reasons = list(dict.fromkeys(readiness.explain(related, events)))[:REASONS_MAX]
        # Show the log now, because the rollback that follows a timeout deletes the pods and their logs.
        reasons += _read_failure_log(kubectl, related)
        for reason in reasons:
            yield f"{name_of(workload)}: {reason}"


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
