"""Which commits are deployed, and when."""

from typing import Any

import pytest

from swarmlet.features.git.core.planning import ROLLOUT_WAIT_S, SourcePlan, SourcePlanner, build_run_removal
from swarmlet.features.git.core.remotes import PullRequest, RemoteState
from swarmlet.features.git.core.runs import ATTEMPTS_MAX, RunResult, build_end
from swarmlet.features.stacks.deploy.release import require_credential
from swarmlet.model.access import CREDENTIALS, AccessGrant, Credential
from swarmlet.model.activity import ACTIVITY
from swarmlet.model.clones import Clone
from swarmlet.model.frozen import StoredModel
from swarmlet.model.git import GIT_RUNS, GIT_SOURCES, FollowOptions, GitRun, GitRunState, GitSource, PreviewOptions
from swarmlet.model.ids import StackName
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.stacks.commands import (
    Release,
    build_deploy,
    build_stack_removal,
)
from tests.workloads.controllers.certificates_builders import SEALED
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack

A, B, C = "a" * 40, "b" * 40, "c" * 40
STACK = StackName(a_stack(a_service()).name)
PREVIEW = StackName(f"{STACK}-pr-1")
HEALTHY = RunResult(state=GitRunState.SUCCEEDED, summary="healthy", is_deployed=True, fingerprint="inputs")
INVALID = RunResult(state=GitRunState.FAILED, summary="invalid")
UNCHANGED = RunResult(state=GitRunState.SUCCEEDED, summary="unchanged")
HELD = RunResult(state=GitRunState.WAITING, summary="it needs a person")
UNREACHABLE = RunResult(state=GitRunState.FAILED, summary="unreachable", is_transient=True)


class Followed:
    """A cluster with a followed stack, whose runs the test carries out."""

    def __init__(self, **options: Any) -> None:
        self.cluster = FakeCluster.of("a")
        followed = FollowOptions(url="https://git.example/shop", **options)
        self.store(GitSource(stack=STACK, options=followed, token=SEALED, author="ada", changed_at=0))

    def store(self, *objects: StoredModel) -> None:
        self.cluster.commit(Transaction((), tuple(put(stored.key, stored) for stored in objects)))

    @property
    def source(self) -> GitSource:
        source: GitSource = self.cluster.state.tables[GIT_SOURCES].objects[STACK].value
        return source

    def plan(self, head: str | None, *requests: PullRequest, is_listed: bool = True, problem: str = "") -> SourcePlan:
        cluster = self.cluster
        remote = RemoteState("main", {"main": head, "topic": B}, requests if is_listed else None) if head else None
        stored = cluster.state.tables[GIT_SOURCES].objects[STACK]
        plan = SourcePlanner(cluster.state, stored, {"active"}, cluster.now).plan(remote, problem)
        for transaction in plan.transactions:
            cluster.commit(transaction)
        return plan

    def start(self, head: str, credential: str = "active") -> GitRun:
        (run,) = self.plan(head).starts
        self.store(run.model_copy(update={"credential": credential}))
        return run

    def end(self, result: RunResult, stack: str = STACK) -> None:
        state = self.cluster.state
        self.cluster.commit(build_end(state, state.tables[GIT_RUNS].objects[stack], result, self.cluster.now))

    def deploy(self, commit: str, name: str = STACK, author: str = f"git:{STACK}") -> None:
        spec = a_stack(a_service(name=f"web{commit[:1]}")).model_copy(update={"name": name})
        release = Release(author, commit=commit)
        context = AdmissionContext(preview_of=STACK if name == PREVIEW else "")
        self.cluster.commit(build_deploy(self.cluster.state, spec, self.cluster.now, context, release=release))

    def succeed(self, commit: str) -> None:
        self.start(commit)
        self.deploy(commit)
        self.cluster.settle()
        self.end(HEALTHY)

    def judge(self, outcome: RevisionOutcome) -> None:
        stored = self.cluster.state.current_deployment(STACK)
        assert stored is not None
        self.cluster.commit(stored.build_update(outcome=outcome, ended_at=self.cluster.now))

    @property
    def run(self) -> GitRun:
        run: GitRun = self.cluster.state.tables[GIT_RUNS].objects[STACK].value
        return run

    def events(self) -> list[str]:
        return [stored.value.text for stored in self.cluster.state.tables[ACTIVITY].objects.values()]


def a_pull_request(branch: str = "topic", base: str = "main") -> PullRequest:
    return PullRequest(1, base, branch, "refs/pull/1/head", C)


def test_a_push_waits_for_the_active_run() -> None:
    followed = Followed()
    followed.start(A)

    assert not followed.plan(B).starts
    followed.end(INVALID)
    assert [run.commit for run in followed.plan(B).starts] == [B]


def test_a_failed_commit_is_not_tried_or_reported_again() -> None:
    followed = Followed(redeploy_interval_s=60)
    followed.start(A)
    followed.end(INVALID)
    followed.cluster.now += 86_400

    assert not followed.plan(A).starts and len(followed.events()) == 1


def test_a_transient_failure_is_retried_a_limited_number_of_times_and_reported_once() -> None:
    followed = Followed()
    for _ in range(ATTEMPTS_MAX):
        followed.start(A)
        followed.end(UNREACHABLE)
        assert not followed.plan(A).starts
        followed.cluster.now += 3600

    assert not followed.plan(A).starts and len(followed.events()) == 1


def test_a_new_leader_repeats_an_interrupted_commit_and_lets_its_rollout_end_before_a_newer_one() -> None:
    followed = Followed()
    followed.start(A, credential="of a former leader")
    followed.deploy(A)

    assert [run.attempt for run in followed.plan(A).starts] == [2]
    assert not followed.plan(B).starts and not followed.plan(B).starts
    assert followed.source.waiting == {STACK: "revision 1 is being rolled out"}
    followed.cluster.now += ROLLOUT_WAIT_S
    assert followed.plan(B).starts


def test_inputs_are_compared_only_with_those_that_run() -> None:
    followed = Followed()
    followed.succeed(A)
    assert followed.start(B).fingerprint == "inputs"
    followed.deploy(B)
    followed.end(INVALID)

    assert followed.start(C).fingerprint == ""


def test_a_crash_loop_fails_the_later_commits_that_changed_nothing() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.start(B)
    followed.end(UNCHANGED)

    followed.judge(RevisionOutcome.FAILED)
    followed.plan(B)

    assert followed.run.state is GitRunState.FAILED


def test_inputs_are_not_compared_with_those_of_a_failed_revision() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.start(B)
    followed.end(INVALID)

    followed.judge(RevisionOutcome.FAILED)

    assert followed.start(C).fingerprint == ""


def test_the_revert_of_a_commit_that_was_rolled_back_succeeds_although_it_changes_nothing() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.start(B)
    followed.deploy(B)
    followed.deploy(A, author="")  # the cluster's own rollback
    followed.judge(RevisionOutcome.HEALTHY)
    followed.cluster.commit(followed.cluster.state.deployments[STACK][2].build_update(outcome=RevisionOutcome.FAILED))
    followed.end(RunResult(state=GitRunState.FAILED, summary="rolled back"))

    followed.start(C)
    followed.end(HEALTHY)
    followed.plan(C)

    assert followed.run.state is GitRunState.SUCCEEDED
    assert followed.start("d" * 40).fingerprint == HEALTHY.fingerprint


def test_a_held_redeploy_neither_succeeds_by_an_earlier_revision_nor_repeats() -> None:
    followed = Followed(redeploy_interval_s=600)
    followed.succeed(A)
    followed.judge(RevisionOutcome.HEALTHY)
    followed.cluster.now += 600
    followed.start(A)
    followed.end(HELD)

    assert not followed.plan(A).starts and not followed.plan(A).starts
    assert followed.run.state is GitRunState.WAITING


def test_a_held_run_succeeds_with_its_rollout() -> None:
    followed = Followed()
    followed.start(A)
    followed.deploy(A)
    followed.end(HELD)

    followed.judge(RevisionOutcome.HEALTHY)
    followed.plan(A)

    assert followed.run.state is GitRunState.SUCCEEDED


def test_a_new_leader_does_not_repeat_a_commit_whose_rollout_has_failed() -> None:
    followed = Followed()
    followed.start(A, credential="of a former leader")
    followed.deploy(A)
    followed.judge(RevisionOutcome.FAILED)

    assert not followed.plan(A).starts and not followed.plan(A).starts
    assert followed.run.state is GitRunState.FAILED and not followed.events()


def test_a_scheduled_redeploy_compares_nothing_and_leaves_drift_alone() -> None:
    followed = Followed(redeploy_interval_s=600)
    followed.succeed(A)
    assert followed.plan(A).wake_at == followed.cluster.now + 600
    followed.cluster.now += 600

    assert [run.fingerprint for run in followed.plan(A).starts] == [""]
    followed.deploy("", author="ada")
    assert not followed.plan(A).starts and followed.source.drift == "revision 2 was deployed by ada"


def test_a_rollout_that_completes_after_its_run_gave_up_is_a_success() -> None:
    followed = Followed()
    followed.start(A)
    followed.deploy(A)
    followed.end(RunResult(state=GitRunState.FAILED, summary="not healthy yet"))
    revision = followed.cluster.state.deployments[STACK][1]
    followed.cluster.commit(revision.build_update(outcome=RevisionOutcome.HEALTHY, ended_at=followed.cluster.now + 1))

    followed.plan(A)

    assert followed.cluster.state.tables[GIT_RUNS].objects[STACK].value.state is GitRunState.SUCCEEDED


def test_an_outage_is_reported_once_whatever_its_texts() -> None:
    followed = Followed()
    for milliseconds in range(3):
        followed.plan(None, problem=f"no connection after {milliseconds} ms")

    assert len(followed.events()) == 1
    followed.plan(A)
    assert not followed.source.problem


def test_removing_the_stack_ends_following() -> None:
    followed = Followed()
    followed.succeed(A)

    followed.cluster.commit(build_stack_removal(followed.cluster.state, STACK))

    assert not followed.cluster.state.tables[GIT_SOURCES].objects


def test_a_deploy_cannot_commit_after_its_token_is_revoked() -> None:
    followed, grant = Followed(), AccessGrant(role="deployer")
    token = Credential(name="run", kind="token", digest="", grant=grant, created_by="", created_at=0, expires_at=1)
    followed.store(token)
    stored = followed.cluster.state.tables[CREDENTIALS].objects["run"]

    assert require_credential(followed.cluster.state, token.principal, STACK).compares == (
        stored.unchanged_precondition,
    )
    followed.cluster.commit(stored.build_delete())
    with pytest.raises(AdmissionError, match="has been revoked"):
        require_credential(followed.cluster.state, token.principal, STACK)


@pytest.mark.parametrize(
    ("pull_request", "commits"),
    [
        (a_pull_request(), [B]),
        (a_pull_request(base="release"), []),
        (a_pull_request(branch=""), []),
        (a_pull_request(branch="refs/pull/1/head"), []),
    ],
    ids=["own branch", "other base", "fork", "pushed by a reader"],
)
def test_only_the_head_of_a_branch_is_previewed_unasked(pull_request: PullRequest, commits: list[str]) -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)

    assert [run.commit for run in followed.plan(A, pull_request).starts] == commits


@pytest.mark.parametrize("is_preview", [True, False])
def test_only_a_preview_whose_pull_request_is_known_to_be_closed_is_removed(is_preview: bool) -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)
    followed.store(*followed.plan(A, a_pull_request()).starts)
    followed.deploy(B, PREVIEW)
    times = {"created_at": 0, "data_at": 0, "step_since": 0}
    followed.store(Clone(name=PREVIEW, parent=STACK, author="ada", preview_of=STACK if is_preview else "", **times))

    followed.plan(A, is_listed=False)
    followed.plan(None)
    assert PREVIEW in followed.cluster.state.stacks
    followed.plan(A)
    assert (PREVIEW in followed.cluster.state.stacks) != is_preview


def test_a_preview_does_not_copy_a_later_stack_with_the_name_of_its_data_source() -> None:
    followed = Followed(previews=PreviewOptions(data_from="staging"))
    followed.succeed(A)
    followed.deploy(A, "staging")
    cluster = followed.cluster
    followed.store(followed.source.model_copy(update={"data_from_created": cluster.state.stacks["staging"].created}))
    assert PREVIEW in [run.stack for run in followed.plan(A, a_pull_request()).starts]

    cluster.commit(build_stack_removal(cluster.state, StackName("staging")))
    followed.deploy(A, "staging")

    assert PREVIEW not in [run.stack for run in followed.plan(A, a_pull_request()).starts]
    assert "has been replaced by another stack" in followed.source.waiting[PREVIEW]


def test_an_expired_preview_returns_only_with_a_push() -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)
    followed.store(*followed.plan(A, a_pull_request()).starts)
    followed.end(HEALTHY, PREVIEW)
    followed.store(followed.source.model_copy(update={"changed_at": 1.0}))

    assert [run.stack for run in followed.plan(A, a_pull_request()).starts] == [STACK]
    assert PREVIEW in [run.stack for run in followed.plan(A, a_pull_request("main")).starts]


def test_a_poll_that_still_awaits_the_forge_writes_nothing() -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)
    followed.plan(A, a_pull_request(branch=""))

    assert not followed.plan(A, is_listed=False).transactions and PREVIEW in followed.source.waiting


def test_a_preview_that_is_created_while_its_pull_request_closes_is_removed() -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)
    followed.store(*followed.plan(A, a_pull_request()).starts)
    state = followed.cluster.state
    removal = build_run_removal(state, state.tables[GIT_RUNS].objects[PREVIEW])
    followed.deploy(B, PREVIEW)
    times = {"created_at": 0, "data_at": 0, "step_since": 0}
    followed.store(Clone(name=PREVIEW, parent=STACK, author="ada", preview_of=STACK, **times))

    followed.cluster.commit(removal)
    followed.plan(A)

    assert PREVIEW not in followed.cluster.state.stacks
