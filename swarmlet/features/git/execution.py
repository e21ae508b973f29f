"""The leader's work on one attempt to deploy a Git commit: open the deployment, wait for a slot, run the sandbox.

The work ends when the commit is submitted. From there the deployments' own duty drives it.
"""

import asyncio
import secrets
from contextlib import suppress

import structlog

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import wait_until
from swarmlet.api.access.authentication import credential_digest
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.loopback import serve_api_on_loopback
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.duty import Term
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.core.log import LineKind, LogEvent
from swarmlet.features.deployments.endpoints import BUILD_SILENCE_S_MAX, BuildOutput
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.git.core.attempts import (
    AttemptEnded,
    build_finish,
    build_opening,
    find_active_attempt,
    find_deployment,
)
from swarmlet.features.git.core.remotes import GitFailed
from swarmlet.features.git.core.runs import RUN_TIMEOUT_S, RunRequest, RunResult
from swarmlet.features.git.previews import prepare_preview
from swarmlet.features.git.repository import Repository
from swarmlet.features.git.slots import SandboxSlots
from swarmlet.features.volumes.interfaces import Sandbox
from swarmlet.model.access import CREDENTIALS
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.git import GIT_SOURCES, PREVIEW_HOST_VARIABLE, GitAttempt, GitSource
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.quantities import format_duration
from swarmlet.model.state import ClusterState
from swarmlet.model.token_formats import API_TOKEN_PREFIX
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.census import list_services

KEEPALIVE_S = BUILD_SILENCE_S_MAX / 6

log = structlog.get_logger()


def open_repository(agent: AgentContext, state: ClusterState, source: GitSource) -> Repository:
    """Return a source with its credentials. Raises `GitFailed` or `SecretUndecryptable`."""
    if source.stack not in state.tables[GIT_SOURCES].objects:
        raise GitFailed("it is no longer followed")
    sandbox = agent.get(Sandbox)
    return Repository.load(sandbox, agent.outbound, agent.vault, state, source)


class Execution:
    """One attempt, in the leader's Raft term that has started it."""

    def __init__(
        self, agent: AgentContext, term: Term, slots: SandboxSlots, source: GitSource, attempt: GitAttempt
    ) -> None:
        self._agent = agent
        self._term = term
        self._slots = slots
        self._source = source
        self._attempt = attempt
        self._logs = agent.get(DeploymentLogs)
        self._token = API_TOKEN_PREFIX + secrets.token_hex(32)
        self._has_had_slot = False
        """Whether the sandbox got its turn. If not, a timeout is no fault of the commit, which is then retried."""

    async def carry_out(self) -> RunResult:
        """Submit the commit, and record the result."""
        result = await self._run_or_fail()

        def build(state: ClusterState) -> Transaction:
            self._term.require_current()
            stored = find_active_attempt(state, self._attempt)
            if stored is None:
                return Transaction((), ())
            return build_finish(state, stored, result, self._term.now())

        with suppress(SwarmletError, TimeoutError):  # the next round finds the attempt interrupted
            await commit_change(self._agent, build, on_submit=lambda _: None)
        return result

    async def _run_or_fail(self) -> RunResult:
        """Run the attempt. An error fails only its commit, and never the duty, which all other stacks need."""
        try:
            async with asyncio.timeout(RUN_TIMEOUT_S):
                return await run_with_background(self._run(), self._stop_when_withdrawn())
        except AttemptEnded:
            return RunResult(outcome=DeploymentStatus.CANCELLED, summary="its token was revoked")
        except TimeoutError:
            summary = f"it was not submitted within {format_duration(RUN_TIMEOUT_S)}"
            return RunResult(outcome=DeploymentStatus.FAILED, summary=summary, is_transient=not self._has_had_slot)
        except SwarmletError as error:
            return RunResult(outcome=DeploymentStatus.FAILED, summary=str(error), is_transient=True)
        except Exception:
            log.exception("git_run_failed", stack=self._attempt.stack)
            return RunResult(outcome=DeploymentStatus.FAILED, summary="internal error: see the leader's log")

    async def _run(self) -> RunResult:
        if self._attempt.pull_request:
            await prepare_preview(self._agent, self._term, self._source, self._attempt)
        deployment = await self._open_deployment()
        return await run_with_background(self._run_sandbox(deployment), self._keep_alive(deployment))

    async def _open_deployment(self) -> Deployment:
        """Store the commit's deployment and the token that may submit it, and return the deployment."""
        digest = credential_digest(self._token.encode())

        def build(state: ClusterState) -> Transaction:
            self._term.require_current()
            return build_opening(state, self._attempt, digest, self._term.now())

        await commit_change(self._agent, build, on_submit=lambda _: None)
        state = self._term.state
        stored = find_active_attempt(state, self._attempt)
        deployment = find_deployment(state, self._attempt.stack, stored.value.commit) if stored else None
        if deployment is None:
            raise AttemptEnded
        return deployment.value

    async def _run_sandbox(self, deployment: Deployment) -> RunResult:
        """Wait for a slot, and then check out, build and submit the commit in the sandbox."""
        if self._slots.must_wait(self._source.stack):
            await self._log(deployment, LineKind.PROGRESS, ["waiting for its turn: other commits are being built"])

        async with self._slots.hold(self._source.stack), serve_api_on_loopback(self._agent) as api:
            self._has_had_slot = True
            await self._log(deployment, LineKind.PROGRESS, [f"checking out {deployment.commit}"])
            repository = open_repository(self._agent, self._term.state, self._source)
            result, unsent_lines = await repository.deploy(self._describe_run(repository, deployment, api))

        if unsent_lines:
            await self._log(deployment, LineKind.BUILD, unsent_lines)
        return result

    async def _keep_alive(self, deployment: Deployment) -> None:
        """Send empty build output as a heartbeat, so that a deployment that waits is not taken for abandoned."""
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            with suppress(SwarmletError):
                await self._logs.add_build_output(deployment, BuildOutput(offset=0, lines=[]))

    async def _stop_when_withdrawn(self) -> None:
        """Raise `AttemptEnded` once the attempt is withdrawn, which cancels the run beside it."""
        await wait_until(self._is_withdrawn, self._agent.consensus.replica.changed)
        raise AttemptEnded

    def _is_withdrawn(self) -> bool:
        """Return whether the attempt was replaced, its token was revoked, or its deployment has ended unsubmitted."""
        state = self._term.state
        stored = find_active_attempt(state, self._attempt)
        if stored is None:
            return True
        if not stored.value.commit.deployment:
            return False  # its deployment and its token do not exist yet
        deployment = find_deployment(state, self._attempt.stack, stored.value.commit)
        if deployment is None or self._attempt.credential not in state.tables[CREDENTIALS].objects:
            return True
        return deployment.value.status.is_outcome and not deployment.value.is_planned

    async def _log(self, deployment: Deployment, kind: LineKind, lines: list[str]) -> None:
        now = self._term.now()
        # The index keeps equal lines, which would otherwise be logged only once.
        events = [LogEvent(kind, line, now, str(index)) for index, line in enumerate(lines)]
        await self._logs.add_events(deployment, events)

    def _describe_run(self, repository: Repository, deployment: Deployment, api: str) -> RunRequest:
        attempt = self._attempt
        domain = self._agent.config.current.ingress.domain
        variables = {"SWARMLET_COMMIT": attempt.commit.hash}
        if attempt.pull_request:
            variables[PREVIEW_HOST_VARIABLE] = f"{format_stack_label(attempt.stack)}.{domain}"
        return RunRequest(
            options=self._source.options,
            stack=attempt.stack,
            source=attempt.source,
            deployment=deployment.number,
            opened_at=deployment.created_at,
            ref=attempt.ref,
            commit=attempt.commit.hash,
            api=api,
            token=self._token,
            age_recipient=repository.keys.age_recipient,
            fingerprint_key=repository.private.age_identity,
            fingerprint=attempt.fingerprint,
            rehearses=deployment.rehearsal is not None and not deployment.rehearsal.is_for_preview,
            # Also a preview gets the followed stack's host here: its isolation later replaces that with its own.
            default_host=f"{format_stack_label(attempt.source)}.{domain}" if domain else "",
            services=tuple(service.spec.name for service in list_services(self._term.state, attempt.stack)),
            variables=variables,
        )
