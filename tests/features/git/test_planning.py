"""Which commits are deployed, and when."""

from typing import Any

import pytest

from swarmlet.features.backups.core.recovery import build_notification_history
from swarmlet.features.deployments.plan.release import require_credential
from swarmlet.features.git.core import attempts
from swarmlet.features.git.core.attempts import ATTEMPTS_MAX, AttemptEnded
from swarmlet.features.git.core.planning import SourcePlan, SourcePlanner, build_attempt_removal
from swarmlet.features.git.core.remotes import PullRequest, RemoteState
from swarmlet.features.git.core.runs import RunResult
from swarmlet.features.git.core.statuses import build_report, list_unreported
from swarmlet.model.access import CREDENTIALS, AccessGrant, Credential
from swarmlet.model.activity import ACTIVITY
from swarmlet.model.clones import Clone
from swarmlet.model.deployments import Deployment
from swarmlet.model.deployments import DeploymentStatus as Status
from swarmlet.model.frozen import StoredModel
from swarmlet.model.git import GIT_ATTEMPTS, GIT_SOURCES, FollowOptions, Forge, GitAttempt, GitSource, PreviewOptions
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.stacks.commands import (
    Release,
    build_deploy,
    build_stack_removal,
)
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems
from tests.workloads.controllers.certificates_builders import SEALED
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack

A, B, C = "a" * 40, "b" * 40, "c" * 40
STACK = StackName(a_stack(a_service()).name)
PREVIEW = StackName(f"{STACK}-pr-1")
SUBMITTED = RunResult(outcome=None, fingerprint="inputs")
INVALID = RunResult(outcome=Status.FAILED, summary="invalid", message="Fix it")
UNCHANGED = RunResult(outcome=Status.UNCHANGED, fingerprint="inputs")
UNREACHABLE = RunResult(outcome=Status.FAILED, summary="unreachable", is_transient=True)
FORGE = Forge(kind="gitea", url="https://git.example/api")


class Followed:
    """A cluster with a followed stack, whose runs the test carries out."""

    def __init__(self, **options: Any) -> None:
        self.cluster = FakeCluster.of("a")
        self.active: set[str] = set()
        followed = FollowOptions(url="https://git.example/shop", **options)
        self.store(GitSource(stack=STACK, options=followed, token=SEALED, forge=FORGE, author="ada", changed_at=0))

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
        plan = SourcePlanner(cluster.state, stored, self.active, cluster.now).plan(remote, problem)
        for transaction in plan.transactions:
            cluster.commit(transaction)
        return plan

    def start(self, head: str) -> GitAttempt:
        (planned,) = self.plan(head).starts
        attempt = planned.model_copy(update={"credential": f"git-{len(self.active)}"})
        self.active.add(attempt.credential)
        self.cluster.commit(attempts.build_start(self.cluster.state, attempt))
        self.cluster.commit(attempts.build_opening(self.cluster.state, attempt, attempt.credential, self.cluster.now))
        return attempt

    def end(self, result: RunResult) -> None:
        state = self.cluster.state
        stored = state.tables[GIT_ATTEMPTS].objects[STACK]
        self.cluster.commit(attempts.build_finish(state, stored, result, self.cluster.now))

    def deploy(self, commit: str, name: str = STACK, author: str = "ada", opened: Deployment | None = None) -> None:
        spec = a_stack(a_service(name=f"web{commit[:1]}")).model_copy(update={"name": name})
        release = Release(author, deployment=opened)
        context = AdmissionContext(preview_of=STACK if name == PREVIEW else "")
        self.cluster.commit(build_deploy(self.cluster.state, spec, self.cluster.now, context, release=release))

    def submit(self, commit: str) -> None:
        self.start(commit)
        self.deploy(commit, opened=self.deployment(self.attempt.commit.deployment))
        self.end(SUBMITTED)

    def succeed(self, commit: str) -> None:
        self.submit(commit)
        self.judge(self.attempt.commit.deployment, Status.HEALTHY)

    def deployment(self, number: int) -> Deployment:
        return self.cluster.state.deployments[STACK][number].value

    def judge(self, number: int, status: Status, **fields: Any) -> None:
        self.store(self.deployment(number).with_status(status, self.cluster.now, **fields))

    @property
    def attempt(self) -> GitAttempt:
        attempt: GitAttempt = self.cluster.state.tables[GIT_ATTEMPTS].objects[STACK].value
        return attempt

    def report(self) -> list[tuple[str, str]]:
        statuses = list(list_unreported(self.cluster.state, self.attempt))
        for status in statuses:
            self.cluster.commit(build_report(self.cluster.state, status))
        return [(status.commit, status.state) for status in statuses]

    def events(self) -> list[str]:
        return [stored.value.text for stored in self.cluster.state.tables[ACTIVITY].objects.values()]


def a_pull_request(branch: str = "topic", base: str = "main") -> PullRequest:
    return PullRequest(1, base, branch, "refs/pull/1/head", C)


def test_a_push_stops_the_build_of_an_older_commit() -> None:
    followed = Followed()
    older = followed.start(A)
    assert not followed.plan(A).starts

    followed.start(B)

    assert older.credential not in followed.cluster.state.tables[CREDENTIALS].objects
    assert followed.report() == [(A, "superseded"), (B, "pending")]
    with pytest.raises(AttemptEnded):
        attempts.build_opening(followed.cluster.state, older, "", 0.0)


def test_a_failed_commit_is_not_tried_again() -> None:
    followed = Followed()
    followed.start(A)
    followed.end(INVALID)
    followed.cluster.now += 86_400

    assert not followed.plan(A).starts and not followed.events()


def test_a_transient_failure_is_retried_a_limited_number_of_times() -> None:
    followed = Followed()
    for _ in range(ATTEMPTS_MAX):
        followed.start(A)
        followed.end(UNREACHABLE)
        assert not followed.plan(A).starts
        followed.cluster.now += 3600

    assert not followed.plan(A).starts and not followed.events()


def test_a_new_leader_repeats_an_interrupted_build() -> None:
    followed = Followed()
    followed.start(A)
    followed.active.clear()

    followed.plan(A)

    assert followed.deployment(1).status is Status.CANCELLED and followed.report() == [(A, "pending")]
    assert followed.start(A).count == 2


def test_a_new_leader_does_not_repeat_a_commit_that_was_submitted() -> None:
    followed = Followed()
    followed.start(A)
    followed.deploy(A, opened=followed.deployment(1))
    followed.active.clear()

    assert not followed.plan(A).starts and not followed.plan(A).starts
    assert not followed.attempt.credential and followed.plan(B).starts


def test_a_failed_build_is_in_the_history_with_its_message() -> None:
    followed = Followed()
    followed.start(A)
    followed.end(INVALID)

    deployment = followed.deployment(1)
    assert (deployment.status, deployment.reason, deployment.message) == (Status.FAILED, "invalid", "Fix it")


@pytest.mark.parametrize(
    "statuses",
    [[Status.HELD], [Status.SUPERSEDED], [Status.ROLLING_OUT, Status.ROLLING_BACK, Status.ROLLED_BACK]],
    ids=lambda statuses: statuses[-1],
)
def test_inputs_are_compared_only_with_those_that_run(statuses: list[Status]) -> None:
    followed = Followed()
    followed.succeed(A)
    assert followed.start(B).fingerprint == "inputs"
    followed.judge(2, Status.QUEUED)
    for status in statuses:
        followed.judge(2, status)

    assert followed.start(C).fingerprint == ""


def test_a_crash_loop_fails_the_later_commits_that_changed_nothing() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.start(B)
    followed.end(UNCHANGED)
    assert followed.report() == [(A, "deployed"), (B, "deployed")]

    followed.cluster.now += 1
    followed.judge(1, Status.FAILED)

    assert followed.report() == [(A, "failed"), (B, "failed")]
    assert followed.start(C).fingerprint == ""


def test_a_status_follows_its_deployment_through_every_change() -> None:
    followed = Followed()
    followed.start(A)
    followed.judge(1, Status.HELD)
    followed.end(SUBMITTED)
    followed.cluster.now += 60
    assert not followed.plan(A).starts

    for status, state in [("held", "held"), ("queued", "pending"), ("failed", "failed"), ("healthy", "deployed")]:
        followed.judge(1, Status(status))
        assert followed.report() == [(A, state)] and not followed.report()


def test_a_rollback_of_one_service_pauses_and_cancels_what_waits() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.deploy(B)
    followed.start(B)
    followed.judge(3, Status.HELD)
    followed.judge(2, Status.HEALTHY, rolled_back_service="web")

    assert not followed.plan(C).starts and followed.source.paused
    assert followed.deployment(3).status is Status.CANCELLED


def test_a_deploy_by_hand_is_drift_and_is_left_alone() -> None:
    followed = Followed()
    followed.succeed(A)

    followed.deploy("")

    assert not followed.plan(A).starts and followed.source.drift == "deployment 2 was made by ada"


def test_an_outage_is_reported_once_whatever_its_texts() -> None:
    followed = Followed()
    for milliseconds in range(3):
        followed.plan(None, problem=f"no connection after {milliseconds} ms")

    assert len(followed.events()) == 1
    followed.plan(A)
    assert not followed.source.problem


def test_a_refused_status_is_not_an_outage_and_hides_none() -> None:
    followed = Followed()
    followed.succeed(A)
    cluster = followed.cluster
    for _ in range(2):
        planner = SourcePlanner(cluster.state, cluster.state.tables[GIT_SOURCES].objects[STACK], (), cluster.now)
        for transaction in planner.plan(None, "", status_problem="status 404").transactions:
            cluster.commit(transaction)
    assert followed.events() == [f"{STACK} cannot post commit statuses: status 404"]
    assert not list_deployment_problems(cluster.state, bool)

    followed.plan(None, problem="the server has refused the key")

    (problem,) = list_deployment_problems(cluster.state, bool)
    assert "refused the key" in problem


def test_a_failed_commit_is_a_problem_until_a_later_one_succeeds() -> None:
    followed = Followed()
    followed.succeed(A)
    followed.start(B)
    followed.end(INVALID)
    followed.start(C)

    (problem,) = list_deployment_problems(followed.cluster.state, bool)
    assert f"(commit {B[:8]}) has failed: invalid" in problem
    followed.end(UNCHANGED)
    assert not list_deployment_problems(followed.cluster.state, bool)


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
    followed = Followed(previews=PreviewOptions(shares_secrets=True))
    followed.succeed(A)

    assert [run.commit.hash for run in followed.plan(A, pull_request).starts] == commits


@pytest.mark.parametrize("is_preview", [True, False])
def test_only_a_preview_whose_pull_request_is_known_to_be_closed_is_removed(is_preview: bool) -> None:
    followed = Followed(previews=PreviewOptions(shares_secrets=True))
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
    assert "has been replaced by another stack" in followed.source.waiting[PREVIEW].reason


def test_a_connection_that_has_not_chosen_its_previews_secrets_starts_no_preview() -> None:
    followed = Followed(previews=PreviewOptions())
    followed.succeed(A)

    assert not followed.plan(A, a_pull_request()).starts
    assert "--preview-secrets" in followed.source.waiting[PREVIEW].reason


def test_a_preview_with_production_s_secrets_takes_no_push_once_previews_copy_another_stack() -> None:
    followed = Followed(previews=PreviewOptions(data_from="staging"))
    followed.succeed(A)
    followed.deploy(A, "staging")
    followed.deploy(A, PREVIEW)
    followed.store(
        Clone(name=PREVIEW, parent=STACK, author="ada", preview_of=STACK, created_at=0, data_at=0, step_since=0)
    )

    assert PREVIEW not in [run.stack for run in followed.plan(A, a_pull_request()).starts]
    assert f"swarmlet rm {PREVIEW}" in followed.source.waiting[PREVIEW].reason


def test_an_expired_preview_returns_only_with_a_push() -> None:
    followed = Followed(previews=PreviewOptions(shares_secrets=True))
    followed.succeed(A)
    (attempt,) = followed.plan(A, a_pull_request()).starts
    followed.store(attempt.model_copy(update={"commit": attempt.commit.model_copy(update={"deployment": 2})}))
    followed.store(followed.source.model_copy(update={"changed_at": 1.0}))

    assert [run.stack for run in followed.plan(A, a_pull_request()).starts] == [STACK]
    assert PREVIEW in [run.stack for run in followed.plan(A, a_pull_request("main")).starts]


def test_a_poll_that_still_awaits_the_forge_writes_nothing() -> None:
    followed = Followed(previews=PreviewOptions(shares_secrets=True))
    followed.succeed(A)
    followed.plan(A, a_pull_request(branch=""))

    assert not followed.plan(A, is_listed=False).transactions and PREVIEW in followed.source.waiting


def test_a_preview_that_is_created_while_its_pull_request_closes_is_removed() -> None:
    followed = Followed(previews=PreviewOptions(shares_secrets=True))
    followed.succeed(A)
    followed.store(*followed.plan(A, a_pull_request()).starts)
    state = followed.cluster.state
    removal = build_attempt_removal(state, state.tables[GIT_ATTEMPTS].objects[PREVIEW])
    followed.deploy(B, PREVIEW)
    times = {"created_at": 0, "data_at": 0, "step_since": 0}
    followed.store(Clone(name=PREVIEW, parent=STACK, author="ada", preview_of=STACK, **times))

    followed.cluster.commit(removal)
    followed.plan(A)

    assert PREVIEW not in followed.cluster.state.stacks


def test_a_restored_cluster_posts_only_new_outcomes() -> None:
    followed = Followed()
    followed.succeed("a")
    followed.cluster.now += 60
    followed.cluster.commit(build_notification_history(followed.cluster.state, 0, followed.cluster.now))
    assert followed.report() == []

    followed.succeed("b")
    assert followed.report() == [("b", "deployed")]
