"""Convert version 1's Git sources, and its runs to attempts.

A commit is tried again only if version 1 would have tried it: one that was deployed, has failed or waits for a person
stays as it is until its options or variables change.
"""

from swarmlet.migrations.v1.state_objects import GIT_RUNS, Plain, PlainObjects, blame, drop_fields, select_fields
from swarmlet.model.access import CREDENTIALS
from swarmlet.model.clones import CLONES
from swarmlet.model.git import GIT_ATTEMPTS, GIT_PRINCIPAL_PREFIX, GIT_SOURCES, CommitState
from swarmlet.model.objects import STACKS
from swarmlet.model.stack_variables import STACK_VARIABLES

COMMIT_STATES = {
    "running": CommitState.PENDING,
    "waiting": CommitState.HELD,
    "succeeded": CommitState.DEPLOYED,
    "failed": CommitState.FAILED,
    "cancelled": CommitState.CANCELLED,
}


def convert_git(objects: PlainObjects) -> None:
    """Convert the sources and their runs. The history and the variables must not be converted yet."""
    for name, run in objects[GIT_RUNS].items():
        with blame(GIT_RUNS + name):
            objects[GIT_ATTEMPTS][name] = _convert_run(objects, run)
        objects[CREDENTIALS].pop(run.get("credential", ""), None)
    objects[GIT_RUNS].clear()

    for source in objects[GIT_SOURCES].values():
        source["since_deployment"] = source.pop("since_revision", 0)
        drop_fields(source, "waiting")  # the next poll finds them again
        if data_from := _get_data_source(source):
            source["data_from_created"] = objects.find_created_revision(STACKS + data_from)


def _convert_run(objects: PlainObjects, run: Plain) -> Plain:
    state = run.get("state", "running")
    commit = {"hash": run["commit"], "deployment": _find_deployment(objects, run)}
    if state == "succeeded":
        # The deployment may be that of an earlier commit, or have expired with its preview.
        commit["reported"] = CommitState.DEPLOYED
    elif "reported" in run:
        commit["reported"] = COMMIT_STATES[run["reported"]]
    if state == "failed" and not commit["deployment"]:
        commit["failure"] = run.get("summary") or "it was not deployed"
    if state == "waiting" and not commit["deployment"]:
        commit["failure"] = f"it awaited an approval at the upgrade: run 'swarmlet git resume {run['source']}' to retry"

    attempt = select_fields(run, "stack", "source", "pull_request", "ref", "started_at", "retry_at")
    if state == "running" and not commit["deployment"]:
        attempt["retry_at"] = run["started_at"]
    return {**attempt, "commit": commit, "inputs": _convert_inputs(objects, run), "count": run.get("attempt", 1)}


def _find_deployment(objects: PlainObjects, run: Plain) -> int:
    """Return the number of the stack revision that has a run's outcome, or 0 if there is none."""
    has_succeeded = run.get("state") == "succeeded"
    for revision in reversed(objects.list_stack_revisions(run["stack"])):
        is_from_git = revision.get("author", "").startswith(GIT_PRINCIPAL_PREFIX)
        is_of_run = has_succeeded or revision["created_at"] >= run["started_at"]
        if is_from_git and is_of_run and revision.get("commit") == run["commit"]:
            return int(revision["number"])
    return (run.get("fingerprint_revision") or 1) if has_succeeded else 0


def _convert_inputs(objects: PlainObjects, run: Plain) -> str:
    """Return what the planner now takes for unchanged inputs, if a run's inputs are still those of its source."""
    source = objects[GIT_SOURCES].get(run["source"])
    if source is None:
        return str(run["inputs"])

    def find_change(stack: str) -> float:
        return float(objects[STACK_VARIABLES].get(stack, {}).get("changed_at", 0.0))

    is_preview = bool(run.get("pull_request"))
    own_changed_at = find_change(run["stack"])
    inherited_changed_at = find_change(_get_data_source(source) or run["source"]) if is_preview else 0.0
    old_changed_at = max(source["changed_at"], own_changed_at, inherited_changed_at)
    if run["inputs"] != f"{old_changed_at} {run['commit'] in source.get('approved', ())}":
        return str(run["inputs"])  # matches nothing, so the commit is due, as it was before

    copied_at = objects[CLONES].get(run["stack"], {}).get("created_at", 0.0) if is_preview else 0.0
    return str(max(source["changed_at"], own_changed_at if own_changed_at > copied_at else 0.0))


def _get_data_source(source: Plain) -> str | None:
    previews: Plain = source["options"].get("previews", {})
    return previews.get("data_from")
