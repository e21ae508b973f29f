"""Adds a diagnosis to the error of a rollout that has failed."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from swarmlet.cli.convergence import NotConverged, PausedAtCanaryStep
from swarmlet.client import ApiClient
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.endpoints import DIAGNOSE, TargetQuery
from swarmlet.model.ids import StackName, service_id


@contextmanager
def diagnose_on_failure(
    client: ApiClient, stack: str, failed_task: str = "", changed_names: Collection[str] = ()
) -> Iterator[None]:
    """Add the stack's root-cause diagnosis to a `NotConverged` error.

    If a task has failed the rollout, only that is diagnosed. Others may show the effects of restarts.
    With `changed_names`, a finding must affect one of those services. The others' faults may be an earlier deploy's.
    """
    try:
        yield
    except PausedAtCanaryStep:
        raise
    except NotConverged as failed:
        try:
            findings = client.call(DIAGNOSE, query=TargetQuery(target=failed_task or stack)).findings
        except SwarmletError as error:  # the failed rollout matters more than a failed diagnosis
            raise failed from error
        if changed_ids := {service_id(StackName(stack), name) for name in changed_names}:
            findings = [finding for finding in findings if not changed_ids.isdisjoint(finding.affects)]
        if not findings or findings[0].cause == "unknown":
            raise
        # The diagnosis may quote a log, so it goes into the error's remedy. A deploy from Git publishes the error's
        # cause, also to users who may not read logs.
        diagnosis = f"diagnosis: {findings[0].verdict}; see 'swarmlet diagnose {failed_task or stack}'"
        raise NotConverged(failed.cause, f"{failed.remedy}; {diagnosis}" if failed.remedy else diagnosis) from None
