"""The leader's duty and the routes, with a real registry. No task runs, so the tests give deployments their outcome."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, web

from lab.signing import Repository, public_pem
from swarmlet._util.waiting import wait_until
from swarmlet.cluster.duty import DutyCounters, StepResult, Term
from swarmlet.features.updates.core import watches
from swarmlet.features.updates.core.watches import DAY_S
from swarmlet.features.updates.updater import Updater
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Rehearsal, Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.rehearsals import RehearsalOutcome, RehearsalReport
from swarmlet.model.transaction import build_write
from tests.api.api_builders import TOKEN
from tests.features.images.upstream.test_client import answering
from tests.features.images.upstream.upstream_builders import Deployer

SHOP = StackName("shop")
PATCHES: Any = {"x-swarmlet": {"auto_update": "patch"}}


class Leader:
    """Runs the duty by hand, with a clock that the test moves."""

    def __init__(self, deployer: Deployer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.deployer = deployer
        self.skipped_s = 0.0
        monkeypatch.setattr(deployer.agent.clocks, "now", lambda: time.time() + self.skipped_s)

    async def run(self, rounds: int = 3) -> StepResult:
        """Run some rounds with their background work. Each begins anew, as after a change of leader."""
        agent = self.deployer.agent
        for _ in range(rounds):
            term = Term(agent.consensus.raft.term, agent.consensus, agent.clocks, DutyCounters())
            updater = Updater(agent, term)
            async with term.resources, asyncio.timeout(30):
                result = await updater.step()
                for transaction in result.transactions:
                    await term.commit(transaction)
                await wait_until(lambda updater=updater: not updater._running_jobs, term.woken)
            assert (term.background_failure, result.faults) == (None, {})
        return result

    async def deploy(self, image: str, stack: str = SHOP, **keys: Any) -> None:
        status, reply = await self.deployer.send(image, f"PUT /v1/stacks/{stack}", **keys)
        assert status == 200, reply
        await self.end(DeploymentStatus.HEALTHY, stack)

    async def end(self, status: DeploymentStatus, stack: str = SHOP) -> None:
        history = self.deployer.state.deployments[StackName(stack)]
        stored = history[max(history)]
        await self.deployer.agent.consensus.submit(build_write(stored.value.with_status(status, time.time()), stored))

    async def pass_rehearsal(self) -> None:
        report = RehearsalReport(outcome=RehearsalOutcome.PASSED, summary="")
        await self._end_rehearsal(DeploymentStatus.QUEUED, rehearsal=Rehearsal(applies=True, report=report))

    async def hold(self, kind: RiskKind) -> None:
        await self._end_rehearsal(DeploymentStatus.HELD, risks=(Risk(kind=kind, subject=SHOP, text=""),))

    async def _end_rehearsal(self, status: DeploymentStatus, **fields: Any) -> None:
        history = self.deployer.state.deployments[SHOP]
        stored = history[max(history)]
        now = time.time() + self.skipped_s
        ended = stored.value.with_status(DeploymentStatus.QUEUED, now).with_status(status, now, **fields)
        await self.deployer.agent.consensus.submit(build_write(ended, stored))

    def list_updates(self, stack: str = SHOP) -> list[Deployment]:
        history = self.deployer.state.deployments[StackName(stack)]
        return [stored.value for _, stored in sorted(history.items()) if stored.value.updates]

    def list_messages(self) -> list[str]:
        return [deployment.message.removeprefix("Update web ") for deployment in self.list_updates()]

    async def list_rows(self, token: str = TOKEN) -> list[Any]:
        status, text = await self.deployer.api.ask(token, "GET /v1/updates")
        assert status == 200, text
        rows: list[Any] = json.loads(text)["items"]
        return rows

    async def configure(self, delay: str, window: str = "00:00-24:00") -> None:
        await self.deployer.change("PATCH /v1/settings", values={"updates.delay": delay, "updates.window": window})

    async def check(self) -> None:
        await self.deployer.change("POST /v1/stacks/shop/updates/check", services=[])


@pytest.fixture
async def leader(deployer: Deployer, monkeypatch: pytest.MonkeyPatch) -> Leader:
    created = Leader(deployer, monkeypatch)
    await created.configure(delay="0s")
    return created


@pytest.fixture
async def releases(repository: Repository, leader: Leader) -> Repository:
    """A repository whose version 1.0.0 runs with automatic patches, and which has newer versions."""
    for tag in ("1.0.0", "1.0.1", "1.0.2-rc1", "1.1.0", "2.0.0"):
        repository.push(tag)
    await leader.deploy(f"{repository.name}:1.0.0", **PATCHES)
    return repository


async def test_nothing_is_updated_by_default(leader: Leader, repository: Repository) -> None:
    await leader.deploy(f"{repository.name}:1")
    repository.push("1", "rebuilt")
    leader.skipped_s = 2 * DAY_S

    await leader.run()

    assert [(row["kind"], row["status"]) for row in await leader.list_rows()] == [("digest", "available")]
    assert leader.list_updates() == []
    _, metrics = await leader.deployer.api.ask(TOKEN, "GET /metrics")
    assert f'swarmlet_update_check_timestamp_seconds{{repository="{repository.name}"}} 1.' in metrics


@pytest.mark.usefixtures("releases")
async def test_an_update_is_rehearsed_on_its_last_day_and_then_waits_for_its_window(
    leader: Leader,
) -> None:
    fifth_day = time.strftime("%a", time.gmtime(time.time() + 5 * DAY_S)).lower()
    await leader.configure(delay="3d", window=f"{fifth_day} 00:00-24:00")
    await leader.run()
    leader.skipped_s = 1.9 * DAY_S
    await leader.run()
    statuses = {row["target"]: row["status"] for row in await leader.list_rows()}
    assert statuses == {"1.0.1": "scheduled", "1.1.0": "available", "2.0.0": "available"}

    leader.skipped_s = 2.1 * DAY_S
    await leader.run()
    (update,) = leader.list_updates()
    assert (update.origin, update.status, update.position) == (Origin.UPDATE, DeploymentStatus.REHEARSING, 0)
    assert leader.list_messages() == ["from 1.0.0 to 1.0.1"]

    await leader.pass_rehearsal()
    waits = []
    for day in (2.9, 3.1, 5):
        leader.skipped_s = day * DAY_S
        await leader.run()
        waits.append(leader.list_updates()[0].awaits_window(time.time() + leader.skipped_s))
    assert waits == [True, True, False]


@pytest.mark.usefixtures("releases")
async def test_an_update_without_time_for_a_trial_begins_only_in_its_window(leader: Leader) -> None:
    fifth_day = time.strftime("%a", time.gmtime(time.time() + 5 * DAY_S)).lower()
    await leader.configure(delay="5s", window=f"{fifth_day} 00:00-24:00")
    await leader.run()
    leader.skipped_s = DAY_S
    await leader.run()
    assert leader.list_updates() == []

    leader.skipped_s = 5 * DAY_S
    await leader.run()

    assert leader.list_messages() == ["from 1.0.0 to 1.0.1"]


async def test_an_image_that_is_replaced_during_its_trial_is_not_deployed(leader: Leader, releases: Repository) -> None:
    await leader.configure(delay="1h")
    await leader.run()
    await leader.pass_rehearsal()

    releases.push("1.0.1", "repaired")
    leader.skipped_s = 2 * 3600
    await leader.run(rounds=1)

    (update,) = leader.list_updates()
    assert update.status is DeploymentStatus.SUPERSEDED and "withdrawn or replaced" in update.reason


async def test_a_newer_release_replaces_a_held_one(leader: Leader, releases: Repository) -> None:
    await leader.run()
    await leader.hold(RiskKind.CHANGES_DATA)
    leader.skipped_s = 30 * DAY_S
    await leader.run()
    assert len(leader.list_updates()) == 1, "a finding does not pass by itself"

    releases.push("1.0.2")
    await leader.check()
    await leader.run()

    assert leader.list_messages() == ["from 1.0.0 to 1.0.1", "from 1.0.0 to 1.0.2"]
    assert [update.status for update in leader.list_updates()] == ["superseded", "rehearsing"]


@pytest.mark.usefixtures("releases")
async def test_an_update_that_could_not_be_rehearsed_is_tried_again_less_and_less_often(leader: Leader) -> None:
    await leader.run()
    counts = []

    for waited_s in (1000, 1000, 3000):
        if leader.list_updates()[-1].status is DeploymentStatus.REHEARSING:
            await leader.hold(RiskKind.NOT_REHEARSED)
        leader.skipped_s += waited_s
        await leader.run()
        counts.append(len(leader.list_updates()))

    assert counts == [2, 2, 3]


@pytest.mark.usefixtures("releases")
async def test_a_stack_that_falls_behind_gets_a_reminder_every_week(leader: Leader) -> None:
    pytest.importorskip("swarmlet.features.alerts")  # it can be removed
    from swarmlet.features.alerts.core.cluster_rules import AlertContext
    from swarmlet.features.alerts.core.deployment_rules import evaluate_update_reminders

    await leader.run()
    await leader.hold(RiskKind.LOSES_DATA)
    await leader.run()
    agent = leader.deployer.agent
    keys = []

    for day in (6, 8, 13, 15):
        snapshot = agent.take_snapshot()
        now = time.time() + day * DAY_S
        context = AlertContext(snapshot.state, snapshot.observed, agent.consensus.node_id, now, frozenset())
        keys.append([condition.key.dedup_key for condition in evaluate_update_reminders(context)])

    assert keys == [[], ["1"], ["1"], ["2"]]


@pytest.mark.parametrize("outcome", [DeploymentStatus.FAILED, DeploymentStatus.CANCELLED])
async def test_a_failed_version_is_not_tried_again_but_the_next_is(
    leader: Leader, releases: Repository, outcome: DeploymentStatus
) -> None:
    await leader.run()
    await leader.end(outcome)
    releases.push("1.0.1", "rebuilt")
    leader.skipped_s = 8 * DAY_S
    await leader.run()
    assert leader.list_messages() == ["from 1.0.0 to 1.0.1"]

    releases.push("1.0.2")
    leader.skipped_s = 16 * DAY_S
    await leader.run()

    assert leader.list_messages() == ["from 1.0.0 to 1.0.1", "from 1.0.0 to 1.0.2"]


async def test_stacks_go_one_at_a_time_and_a_held_one_stops_no_other(leader: Leader, releases: Repository) -> None:
    await leader.deploy(f"{releases.name}:1.0.0", "wiki", **PATCHES)

    await leader.run()
    assert (len(leader.list_updates()), len(leader.list_updates("wiki"))) == (1, 0)
    await leader.end(DeploymentStatus.QUEUED)  # its rehearsal has passed
    await leader.end(DeploymentStatus.HELD)
    await leader.run()

    assert (len(leader.list_updates()), len(leader.list_updates("wiki"))) == (1, 1)


async def test_an_unsigned_update_is_refused_once(leader: Leader, repository: Repository) -> None:
    repository.sign()
    await leader.deployer.change("PUT /v1/policies/shop/signers/ci", public_key=public_pem())
    await leader.deploy(f"{repository.name}:1", **PATCHES)
    repository.push("1", "forged")

    await leader.run(rounds=5)

    (update,) = leader.list_updates()
    assert update.status is DeploymentStatus.FAILED and "signature" in update.reason


async def test_a_stack_that_follows_git_takes_digests_and_shows_the_line_for_a_version(
    leader: Leader, releases: Repository
) -> None:
    options = {"url": "https://git.example/shop.git"}
    await leader.deployer.change("PUT /v1/stacks/shop/git", options=options, checks_access=False)
    releases.push("1.0.0", "rebuilt")

    await leader.run()
    status, refusal = await leader.deployer.api.ask(TOKEN, "POST /v1/stacks/shop/updates", json={"to": "1.0.1"})

    assert leader.list_messages() == ["to the newest 1.0.0"]
    assert status == 409 and f"compose.yaml:1: image: {releases.name}:1.0.1" in refusal


@pytest.mark.usefixtures("releases")
async def test_only_a_stacks_deployer_updates_it_and_only_its_readers_see_updates(leader: Leader) -> None:
    api = leader.deployer.api
    viewer = await api.issue("viewer", "shop")
    stranger = await api.issue("admin", "wiki")
    owner = await api.issue("deployer", "shop")

    for line in ("POST /v1/stacks/shop/updates/check", "POST /v1/stacks/shop/updates"):
        statuses = [(await api.ask(token, line, json={}))[0] for token in (viewer, stranger, owner)]
        assert statuses == [403, 403, 200]

    assert await leader.list_rows(viewer) != [] and await leader.list_rows(stranger) == []
    assert leader.list_messages() == ["from 1.0.0 to 1.1.0"]


async def test_services_with_one_variable_take_the_newest_version_that_all_have(
    leader: Leader, repository: Repository, served: str
) -> None:
    worker = Repository(served)
    for tag in ("1.0", "1.1", "1.2", "1.3"):
        repository.push(tag)
    for tag in ("1.0-slim", "1.1-slim"):
        worker.push(tag)
    services = {"api": {"image": repository.name + ":$V"}, "worker": {"image": worker.name + ":${V}-slim"}}
    await leader.deployer.change(
        "PUT /v1/stacks/shop", compose=json.dumps({"services": services}), variables={"V": "1.0"}
    )

    await leader.check()

    rows = [(row["services"], row["target"], row["can_apply"]) for row in await leader.list_rows()]
    assert rows == [(["api", "worker"], "1.1", True), (["api"], "1.3", False)]


class Proxy:
    """Stands before the real registry, counts requests, and replaces the responses that a test chooses."""

    def __init__(self) -> None:
        self.address = ""
        self.counts = Counter[str]()
        self.tag_list: dict[str, Any] | None = None
        self.intercept: Callable[[web.Request], web.Response | None] = lambda _: None

    def name(self, repository: Repository) -> str:
        return f"{self.address}/{repository.name.partition('/')[2]}"


@pytest.fixture
async def proxy(served: str, settings: Path) -> AsyncIterator[Proxy]:
    created = Proxy()

    async def handle(request: web.Request) -> web.Response:
        created.counts[request.path.split("/")[-2]] += 1
        # As at Docker Hub, a client needs a challenge and a token first.
        if request.path == "/token":
            return web.json_response({"token": "granted"})
        if request.headers.get("Authorization") != "Bearer granted":
            return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="http://{request.host}/token"'})
        if request.path.endswith("/tags/list") and created.tag_list is not None:
            return web.Response(**created.tag_list)
        if (replacement := created.intercept(request)) is not None:
            return replacement
        async with session.request(request.method, request.raw_path, headers=request.headers) as response:
            return web.Response(status=response.status, body=await response.read(), headers=response.headers)

    async with ClientSession(f"http://{served}") as session, answering(handle, settings) as created.address:
        yield created


@pytest.mark.parametrize(
    "tag_list",
    [
        {"status": 400},
        {"status": 429, "headers": {"Retry-After": "86400"}},
        {"text": "<html>"},
        {"text": '{"tags": [1]}'},
        {"text": "[" * 100_000},
        {"body": b" " * 2**23},
        {"text": '{"tags": []}', "headers": {"Link": '<http://169.254.169.254/?last=1>; rel="next"'}},
        {"text": '{"tags": []}', "headers": {"Link": '<http://[/>; rel="next"'}},
    ],
    ids=["error", "limit", "html", "numbers", "nested", "large", "endless", "bad link"],
)
async def test_a_hostile_tag_list_is_unknown_and_becomes_one_lasting_problem(
    leader: Leader, proxy: Proxy, served: str, tag_list: dict[str, Any]
) -> None:
    await leader.deploy(f"{proxy.name(Repository(served))}:1", **PATCHES)
    proxy.tag_list = tag_list

    problems_at_first = (await leader.run()).problems
    request_count = proxy.counts.total()
    await leader.run()
    assert proxy.counts.total() == request_count, "a new leader does not ask again"
    for day in range(1, 5):
        leader.skipped_s = day * DAY_S
        result = await leader.run(rounds=2)

    assert [row["status"] for row in await leader.list_rows()] == ["unknown"]
    assert (len(problems_at_first), len(result.problems), leader.list_updates()) == (0, 1, [])


async def test_checks_cost_at_most_three_requests_a_day_for_each_service_and_no_blob(
    leader: Leader, proxy: Proxy, served: str
) -> None:
    """The worst case: each service has a repository of its own, and that releases every week."""
    repository = Repository(served)
    repository.push("1.0.0")
    await leader.deploy(f"{proxy.name(repository)}:1.0.0")
    await leader.check()
    proxy.counts.clear()

    days = 28
    for quarter in range(4 * days):
        if quarter % 28 == 0:
            repository.push(f"1.0.{quarter + 1}")
        leader.skipped_s = quarter * DAY_S / 4
        await leader.run(rounds=1)

    assert days < proxy.counts.total() <= days * watches.DAILY_REQUESTS_PER_SERVICE and not proxy.counts["blobs"]
    assert [row["target"] for row in await leader.list_rows()] == ["1.0.85"]


async def test_a_failed_version_does_not_lead_to_each_earlier_one(leader: Leader, releases: Repository) -> None:
    await leader.check()
    for tag in ("1.0.2", "1.0.3"):
        releases.push(tag)
        await leader.check()

    await leader.run()
    await leader.end(DeploymentStatus.FAILED)
    await leader.run()

    assert leader.list_messages() == ["from 1.0.0 to 1.0.3"]


async def test_a_tag_that_its_registry_has_deleted_is_not_up_to_date(leader: Leader, proxy: Proxy, served: str) -> None:
    await leader.deploy(f"{proxy.name(Repository(served))}:1", **PATCHES)
    proxy.intercept = lambda request: web.Response(status=404) if "/manifests/" in request.path else None

    result = await leader.run()

    assert [row["status"] for row in await leader.list_rows()] == ["unknown"]
    assert "no longer has" in result.problems[0]


async def test_an_image_that_could_not_be_pinned_is_not_up_to_date(leader: Leader, proxy: Proxy, served: str) -> None:
    proxy.intercept = lambda _: web.Response(status=400)
    await leader.deploy(f"{proxy.name(Repository(served))}:1", **PATCHES)

    result = await leader.run()

    assert [row["status"] for row in await leader.list_rows()] == ["unknown"]
    assert "digest" in result.problems[0]


async def test_tags_are_read_from_a_registry_with_small_pages_and_opaque_links(
    leader: Leader, proxy: Proxy, served: str
) -> None:
    def list_tags(request: web.Request) -> web.Response | None:
        if not request.path.endswith("/tags/list"):
            return None
        if int(request.query["n"]) > 1000:  # as at Amazon ECR
            return web.Response(status=405)
        if request.query.get("next_page") == "a+b==":
            return web.json_response({"tags": ["2"]})
        return web.json_response({"tags": ["1"]}, headers={"Link": '<?next_page=a%2Bb%3D%3D&n=50>; rel="next"'})

    repository = Repository(served)
    repository.push("2")
    await leader.deploy(f"{proxy.name(repository)}:1")
    proxy.intercept = list_tags

    await leader.check()

    assert [row["target"] for row in await leader.list_rows()] == ["2"]


async def test_a_tag_that_moves_at_every_request_is_not_asked_for_in_a_loop(
    leader: Leader, proxy: Proxy, served: str
) -> None:
    def invent_digest(request: web.Request) -> web.Response | None:
        headers = {"Docker-Content-Digest": f"sha256:{proxy.counts.total():064}"}
        return web.Response(headers=headers) if request.method == "HEAD" else None

    await leader.deploy(f"{proxy.name(Repository(served))}:1", **PATCHES)
    proxy.intercept = invent_digest
    await leader.run()
    request_count = proxy.counts.total()

    await leader.run()

    assert (proxy.counts.total(), leader.list_updates()) == (request_count, [])


async def test_a_signature_that_cannot_be_fetched_postpones_the_update(
    leader: Leader, proxy: Proxy, served: str
) -> None:
    repository = Repository(served)
    name = proxy.name(repository)
    repository.sign(repository.payload(name))
    await leader.deployer.change("PUT /v1/policies/shop/signers/ci", public_key=public_pem())
    await leader.deploy(f"{name}:1", **PATCHES)
    repository.image = repository.push("1", "rebuilt")
    repository.sign(repository.payload(name))
    proxy.intercept = lambda request: web.Response(status=400) if request.path.endswith(".sig") else None
    await leader.run()
    assert leader.list_updates() == []

    proxy.intercept = lambda _: None
    leader.skipped_s = DAY_S
    await leader.run()

    assert [update.status for update in leader.list_updates()] == [DeploymentStatus.REHEARSING]


async def test_a_rate_limit_on_head_causes_no_pull(leader: Leader, proxy: Proxy, served: str) -> None:
    await leader.deploy(f"{proxy.name(Repository(served))}:1", **PATCHES)
    limit = {"Retry-After": "600"}
    proxy.intercept = lambda request: web.Response(status=429, headers=limit) if request.method == "HEAD" else None
    proxy.counts.clear()

    await leader.run()

    assert ([row["status"] for row in await leader.list_rows()], proxy.counts["manifests"]) == (["unknown"], 1)


async def test_a_tag_that_moves_faster_than_the_delay_is_a_problem(leader: Leader, repository: Repository) -> None:
    await leader.configure(delay="3d")
    await leader.deploy(f"{repository.name}:1", **PATCHES)

    problem_counts = []
    for day in range(0, 12, 2):
        repository.push("1", f"rebuilt on day {day}")
        leader.skipped_s = day * 1.01 * DAY_S
        await leader.check()
        problem_counts.append(len((await leader.run(rounds=1)).problems))

    assert (problem_counts[:2], problem_counts[-1], leader.list_updates()) == ([0, 0], 1, [])


async def test_an_index_that_has_changed_only_for_other_platforms_is_no_update(
    leader: Leader, repository: Repository
) -> None:
    image = repository.image
    repository.wrap_in_index()
    await leader.deploy(f"{repository.name}:1", **PATCHES)
    repository.image = image
    repository.wrap_in_index(("amd64", "arm64", "s390x"))

    result = await leader.run()

    assert (leader.list_updates(), await leader.list_rows(), list(result.problems)) == ([], [], [])


async def test_a_registry_that_mishandles_head_is_still_followed(leader: Leader, proxy: Proxy, served: str) -> None:
    repository = Repository(served)
    await leader.deploy(f"{proxy.name(repository)}:1", **PATCHES)
    repository.push("1", "rebuilt")
    proxy.intercept = lambda request: web.Response(status=404) if request.method == "HEAD" else None

    await leader.run()

    assert leader.list_messages() == ["to the newest 1"]
