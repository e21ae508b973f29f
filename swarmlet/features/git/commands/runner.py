"""The program that submits one commit. It runs in the sandbox, and does what `swarmlet deploy` does in a checkout.

It reads a `RunRequest` from its private directory, and sends all that it prints to the deployment's log. Its own
output has the lines that could not be sent, and then a `RunResult`. It does not wait for the rollout.
Its entry point is `main/git_runner.py`.
"""

import hmac
import json
import os
import sys
import traceback
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path

from swarmlet.cli.failures import print_error
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.remedies import REMEDIES, Remedy, retry_after_remedies
from swarmlet.client import ApiClient, ApiError
from swarmlet.client.errors import ConnectionLostError, NoAgentError, OutcomeUnknown
from swarmlet.compose import ComposeError, ComposeInputs
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.deployments.commands.build_log import BuildLog, summarize_error
from swarmlet.features.deployments.commands.sent_paths import deploy_with_uploads
from swarmlet.features.git.commands import checkout
from swarmlet.features.git.commands.checkout import BranchMoved, CommitDetails, CommitRejected, FetchFailed
from swarmlet.features.git.commands.output import RunOutput
from swarmlet.features.git.commands.project import read_project
from swarmlet.features.git.core.remedies import describe_missing_input
from swarmlet.features.git.core.runs import SUMMARY_CHARACTERS_MAX, RunRequest, RunResult
from swarmlet.features.projects.commands import compose_files
from swarmlet.features.stacks.commands.images.build_step import with_built_images
from swarmlet.features.volumes.storage.helper.sandbox import PRIVATE
from swarmlet.model.deployments import DeploymentStatus

TRANSIENT_ERRORS = (FetchFailed, NoAgentError, ConnectionLostError, OutcomeUnknown)
TRANSIENT_RULES = {"stack-state", "unknown-image"}


class Run:
    """The work on one commit."""

    def __init__(self, request: RunRequest) -> None:
        self._request = request
        self._client = ApiClient(request.api, request.token)
        self._details = CommitDetails()
        self.log = BuildLog(self._client, request.stack, request.deployment)
        self.output = RunOutput(self.log.add)

    def carry_out(self) -> RunResult:
        """Submit the commit, and return the result, also of a failure."""
        try:
            result = self._submit_commit()
        except SwarmletError as error:
            result = self._report_failure(error)
        except (OSError, MemoryError) as error:
            cause = getattr(error, "strerror", "out of memory")
            summary = f"its files are too large, missing or unreadable ({cause})"
            result = RunResult(outcome=DeploymentStatus.FAILED, summary=summary)
        except Exception as error:  # noqa: BLE001 - a crash would lose the output, and be retried
            traceback.print_exc()
            summary = f"it cannot be processed ({type(error).__name__})"
            result = RunResult(outcome=DeploymentStatus.FAILED, summary=summary)
        return result.model_copy(update={"message": self._details.message, "commit_author": self._details.author})

    def _submit_commit(self) -> RunResult:
        """Submit the commit, unless all its inputs are those of the last deploy. Raises `SwarmletError`."""
        request = self._request
        self._details = checkout.fetch_commit(request)
        print(f"{self._details.message} ({self._details.author})")
        special_files = checkout.check_out(request)

        # The log's thread starts only now, because sops is confined after a fork, which is not safe among threads.
        with self.log.sending():
            inputs = read_project(self._client, request, self.output, special_files.lfs_pointers)
            # Builds print their output, so it reaches the log without being recorded separately.
            inputs = with_built_images(
                self._client,
                request.stack,
                inputs,
                ProgressPrinter(),
                record=None,
                is_dry_run=False,
                is_remote=True,
                secret_files=special_files.decrypted,
            )
            fingerprint = self._compute_fingerprint(inputs)
            if fingerprint == request.fingerprint:
                summary = "it changes none of the stack's inputs"
                return RunResult(outcome=DeploymentStatus.UNCHANGED, summary=summary, fingerprint=fingerprint)
            self._send(inputs)
        return RunResult(outcome=None, fingerprint=fingerprint)  # no outcome yet: the cluster drives the rollout

    def _compute_fingerprint(self, given: ComposeInputs) -> str:
        """Return a hash of the deploy request. It is keyed, since the request may hold secrets."""
        document = compose_files.build_deploy_request(given).model_dump(mode="json")
        text = json.dumps(document, sort_keys=True)
        return hmac.digest(self._request.fingerprint_key.encode(), text.encode(), "sha256").hex()

    def _send(self, given: ComposeInputs) -> None:
        """Submit the project to the deployment that the leader has opened for this commit."""
        request = self._request
        client = self._client
        deploy = compose_files.build_encrypted_deploy_request(client, request.stack, given)
        deploy.deployment = request.deployment
        deploy.opened_at = request.opened_at
        deploy.message = self._details.message
        deploy.commit_author = self._details.author
        if request.rehearses:
            deploy.check = list(request.options.check)
        self.log.flush()  # a submitted deployment takes no more build output
        retry_after_remedies(client, request.stack, lambda: deploy_with_uploads(client, request.stack, deploy))

    def _report_failure(self, error: SwarmletError) -> RunResult:
        """Print an error, and return its result. Its own text may quote secrets, so that goes only to the log."""
        if isinstance(error, ComposeError):
            for compose_error in (error, *error.others):
                print(self._describe_compose_error(compose_error))
        else:
            print_error(error)

        if isinstance(error, BranchMoved | CommitRejected | FetchFailed):
            summary = str(error)
        elif isinstance(error, ComposeError) and error.missing is not None:
            summary = describe_missing_input(error.missing, self._request.stack)
        elif isinstance(error, ApiError) and _list_rules(error) == {"unset-variables"}:
            summary = error.problem.detail  # it has only the names of variables
        else:
            summary = summarize_error(error)
        summary = escape_unprintable(self.output.redactor.redact(summary))  # a path may come from a variable

        outcome = DeploymentStatus.SUPERSEDED if isinstance(error, BranchMoved) else DeploymentStatus.FAILED
        return RunResult(outcome=outcome, summary=summary[:SUMMARY_CHARACTERS_MAX], is_transient=_is_transient(error))

    def _describe_compose_error(self, error: ComposeError) -> str:
        if error.missing is None:
            return str(error)
        message = describe_missing_input(error.missing, self._request.stack)
        return str(ComposeError(error.place, error.key_path, message))


def _list_rules(error: ApiError) -> set[str]:
    """Return the admission rules that have refused a request."""
    return {refusal.rule for refusal in error.problem.refusals or ()}


def _is_transient(error: SwarmletError) -> bool:
    """Return whether the same commit may succeed later."""
    if isinstance(error, ApiError):
        rules = _list_rules(error)
        return error.problem.status >= HTTPStatus.INTERNAL_SERVER_ERROR or bool(rules & TRANSIENT_RULES)
    # A force push can bring a branch back to the commit.
    return isinstance(error, (BranchMoved, *TRANSIENT_ERRORS))


def run_request(remedies: Mapping[str, Remedy]) -> None:
    """Run the request, and print its result. `remedies` are those of all features, for a deploy that is refused."""
    REMEDIES.update(remedies)

    # The leader reads the standard output. Point the standard error there too, and keep that stream for the result.
    os.dup2(1, 2)
    to_leader = sys.stderr
    run = Run(RunRequest.model_validate_json(Path(PRIVATE, "request").read_bytes()))

    # All other output is redacted and sent to the deployment's log. One buffer keeps the lines in order.
    sys.stdout = run.output
    sys.stderr = run.output

    with HEARTBEAT.muted():  # it writes to the original stream, and so past the redaction
        result = run.carry_out()
    run.output.end_line()
    run.log.flush()
    for line in run.log.list_unsent():
        print(line, file=to_leader)
    print(result.model_dump_json(), file=to_leader, flush=True)
