"""The program that deploys one commit. It runs in the sandbox, and does what `swarmlet deploy` does in a checkout.

It reads a `RunRequest` from its private directory. The last line of its output is a `RunResult`.
"""

import hmac
import json
import os
import shlex
import sys
import traceback
from collections.abc import Mapping
from http import HTTPStatus
from importlib import import_module
from pathlib import Path

import typer

from swarmlet.cli.convergence import NotConverged, PausedAtCanaryStep
from swarmlet.cli.failures import FAILURE_STATUS, print_error
from swarmlet.client import ApiClient, ApiError
from swarmlet.client.errors import ConnectionLostError, NoAgentError, OutcomeUnknown
from swarmlet.compose import CachingLookup, ComposeError, ComposeInputs, check_stack, parse_stack
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.clones.commands.rehearsal import rehearse_deploy
from swarmlet.features.deployments.commands.deploy import send_deploy
from swarmlet.features.git.commands import checkout
from swarmlet.features.git.commands.checkout import ROOT, BranchMoved, CommitRejected, FetchFailed, require_inside
from swarmlet.features.git.commands.output import RunOutput
from swarmlet.features.git.core.runs import SUMMARY_CHARACTERS_MAX, RunRequest, RunResult
from swarmlet.features.projects.commands import compose_files
from swarmlet.features.stacks.commands.images.build_step import with_built_images
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE
from swarmlet.model.git import GitRunState

TRANSIENT_ERRORS = (FetchFailed, NoAgentError, ConnectionLostError, OutcomeUnknown)
TRANSIENT_RULES = {"stack-state", "revision-pending", "unknown-image"}


def deploy_commit(request: RunRequest, output: RunOutput) -> RunResult:
    """Deploy the commit, unless all its inputs are those of the last deploy. Raises `SwarmletError`."""
    checkout.check_out(request)
    client, stack = ApiClient(request.api, request.token), request.stack
    given = with_built_images(client, stack, _read_project(client, request, output), is_dry_run=False, is_remote=True)
    inputs = json.dumps(compose_files.build_deploy_request(given).model_dump(mode="json"), sort_keys=True)
    fingerprint = hmac.digest(request.fingerprint_key.encode(), inputs.encode(), "sha256").hex()
    if fingerprint == request.fingerprint:
        return RunResult(state=GitRunState.SUCCEEDED, summary="it changes none of the stack's inputs")
    deploy = compose_files.build_encrypted_deploy_request(client, stack, given)
    deploy.commit, deploy.based_on = request.commit, request.based_on
    check = shlex.join(request.options.check) or None
    try:
        if request.rehearses:
            rehearse_deploy(client, stack, given, deploy, check, None, applies=True, yes=request.is_approved)
    except typer.Exit as ended:
        if ended.exit_code == FAILURE_STATUS:
            return RunResult(state=GitRunState.FAILED, summary="its rehearsal has failed")
        approve = f"swarmlet stack approve {stack} {request.commit}"
        return RunResult(state=GitRunState.WAITING, summary=f"a rollback may be unsafe: to deploy it, run '{approve}'")
    send_deploy(client, stack, deploy, None, waits=True)
    return RunResult(state=GitRunState.SUCCEEDED, summary="", is_deployed=True, fingerprint=fingerprint)


def _read_project(client: ApiClient, request: RunRequest, output: RunOutput) -> ComposeInputs:
    def fetch_stored(stack: str) -> Mapping[str, str]:
        variables = fetch_stored_variables(client, stack)
        output.hide_variables(variables, stack)
        return variables

    options = request.options
    require_inside(ROOT, [options.path])
    if not (folder := ROOT / options.path).is_dir():
        raise CommitRejected(f"it has no directory {options.path}: see --path")
    os.chdir(folder)
    os.environ.clear()  # Compose files and builds can read all of it
    os.environ.update(request.variables, PWD=str(Path.cwd()))
    require_inside(folder, [".env"])
    try:
        paths = list(map(Path, options.files)) or compose_files.find_default_compose_files()
    except typer.BadParameter:
        raise CommitRejected(f"it has no compose.yaml in {options.path}: see --path and --file") from None
    require_inside(folder, [*paths, paths[0].parent / ".env"])
    require_inside(
        folder, compose_files.load_variables(Path(), {}).get(compose_files.ENV_FILES_VARIABLE, "").split(",")
    )
    _, given = compose_files.read_compose_files(paths, stack=request.stack, is_commit=True, fetch_stored=fetch_stored)
    parsed = check_stack(request.stack, given)
    # These include the variables of env files, which SOPS may have decrypted.
    private = {name: value for name, value in given.variables.items() if name not in os.environ}
    output.hide_variables(private, request.stack)
    lookups = (lookup for lookup in (given.files, given.contents, given.paths) if isinstance(lookup, CachingLookup))
    requested = sorted(name for lookup in lookups for name in lookup.requested)
    require_inside(Path(given.folder), [*requested, *checkout.list_build_paths(parsed)])
    checkout.require_decrypted(given, request.age_recipient)
    parse_stack(request.stack, given)
    if parsed.builds and not options.builds:
        remedy = "use images from CI, or follow it with --allow-builds"
        raise CommitRejected(f"{min(parsed.builds)} has 'build', and a build can become root on a node: {remedy}")
    return given


def _describe_failure(error: SwarmletError, output: RunOutput) -> RunResult:
    """Return the result for an error. Its own text may quote secrets, so that goes only to the output."""
    state, is_transient, summary = GitRunState.FAILED, isinstance(error, TRANSIENT_ERRORS), "it has failed"
    if isinstance(error, BranchMoved):
        state, is_transient, summary = GitRunState.CANCELLED, True, str(error)
    elif isinstance(error, CommitRejected | FetchFailed):
        summary = str(error)
    elif isinstance(error, NotConverged):
        state, summary = GitRunState.WAITING if isinstance(error, PausedAtCanaryStep) else state, error.cause
    elif isinstance(error, ActionFailed) and error.kind == "BuildFailed":
        summary = "a build has failed"
    elif isinstance(error, ComposeError):
        summary = f"{error.place.filename}:{error.place.line} is invalid"
    elif isinstance(error, ApiError):
        rules = {refusal.rule for refusal in error.problem.refusals or ()}
        is_transient = error.problem.status >= HTTPStatus.INTERNAL_SERVER_ERROR or bool(rules & TRANSIENT_RULES)
        summary = f"the cluster has refused it ({', '.join(sorted(rules)) or error.problem.title})"
    summary = escape_unprintable(output.redactor.redact(summary))  # a path may come from a variable
    return RunResult(state=state, summary=summary[:SUMMARY_CHARACTERS_MAX], is_transient=is_transient)


def main() -> None:
    """Run the request, and print its result."""
    os.dup2(1, 2)
    destination = sys.stderr
    sys.stdout = sys.stderr = output = RunOutput(destination)  # one buffer keeps the lines in order
    import_module("swarmlet.main.cli")  # which registers the remedies for refused deploys, such as a scan
    try:
        result = deploy_commit(RunRequest.model_validate_json(Path(PRIVATE, "request").read_text()), output)
    except SwarmletError as error:
        print_error(error)
        result = _describe_failure(error, output)
    except (OSError, MemoryError) as error:
        summary = f"its files are too large or unreadable ({getattr(error, 'strerror', 'out of memory')})"
        result = RunResult(state=GitRunState.FAILED, summary=summary)
    except Exception as error:  # noqa: BLE001 - a crash would lose the output, and be retried
        traceback.print_exc()
        result = RunResult(state=GitRunState.FAILED, summary=f"it cannot be processed ({type(error).__name__})")
    print()  # ends an unfinished line
    print(result.model_dump_json(), file=destination, flush=True)


if __name__ == "__main__":
    main()
