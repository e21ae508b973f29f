"""Versions that are newer than a repository's `latest` or `stable`. The registry is real."""

from typing import Any

import pytest

from lab.signing import Repository
from swarmlet.features.updates.core import watches
from swarmlet.features.updates.core.watches import DAY_S
from tests.features.updates.test_changes import activate
from tests.features.updates.test_updater import Leader, Proxy, leader, proxy

__all__ = ["leader", "proxy"]

MINORS: Any = {"x-swarmlet": {"auto_update": "minor"}}


def publish(repository: Repository, versions: str, **channels: str) -> None:
    """Push versions, and give each channel the image of a version."""
    for version in versions.split():
        repository.push(version)
    for channel, version in channels.items():
        repository.push(channel, version)


async def list_offers(leader: Leader) -> list[str]:
    """Check, and return the listed versions. A pre-release ends in a question mark."""
    await leader.check()
    rows = [row for row in await leader.list_rows() if row["status"] != "done"]
    return [row["target"] + "?" * ("pre-release" in row["remark"]) for row in rows]


@pytest.mark.parametrize(
    ("current", "versions", "channels", "offers"),
    [
        ("1.2.4", "1.2.5 1.3.0", {"latest": "1.2.5", "stable": "1.2.5"}, ["1.2.5", "1.3.0?"]),
        ("1.0.0", "1.0.1 1.2.5 1.2.6 1.3.0", {"latest": "1.2.5"}, ["1.0.1", "1.2.5", "1.3.0?"]),
        ("1.2.4", "1.2.5", {"stable": "1.2.4"}, ["1.2.5?"]),
        ("1.2.4-slim", "1.2.5 1.2.5-slim 1.3.0 1.3.0-slim", {"latest": "1.2.5"}, ["1.2.5-slim", "1.3.0-slim?"]),
        ("1.2.4-ls7", "1.2.5-ls8 1.3.0-ls9", {"latest": "1.2.5-ls8"}, ["1.2.5-ls8", "1.3.0-ls9?"]),
        ("1.2", "1.3 1.3.1 1.4", {"latest": "1.3"}, ["1.3", "1.4?"]),
        ("1.2.0", "1.2.1 1.3.1", {"stable": "1.2.1", "latest": "1.3.1"}, ["1.2.1", "1.3.1?"]),
        ("1.3.0", "1.2.1 1.3.1", {"stable": "1.2.1", "latest": "1.3.1"}, ["1.3.1"]),
        ("1.2.4", "0.9.0 1.3.0", {"latest": "0.9.0"}, ["1.3.0"]),
        ("1.2.4", "1.3.0", {"latest": "the main branch"}, ["1.3.0"]),
    ],
    ids=["beta", "far behind", "only a beta", "variant", "builds", "precision", "stable", "mainline", "old", "branch"],
)
async def test_a_version_past_the_channel_is_marked(
    leader: Leader, repository: Repository, current: str, versions: str, channels: dict[str, str], offers: list[str]
) -> None:
    publish(repository, f"{current} {versions}", **channels)
    await leader.deploy(f"{repository.name}:{current}")

    assert await list_offers(leader) == offers


async def test_a_version_is_automatic_only_once_the_channel_has_reached_it(
    leader: Leader, repository: Repository
) -> None:
    publish(repository, "1.2.4 1.2.5 1.3.0", latest="1.2.5")
    await leader.deploy(f"{repository.name}:1.2.4", **MINORS)
    await leader.run()
    await activate(leader)
    await leader.run()
    assert leader.list_messages() == ["from 1.2.4 to 1.2.5"]

    publish(repository, "1.4.0", latest="1.3.0")
    leader.skipped_s = 8 * DAY_S
    await leader.run()

    assert leader.list_messages() == ["from 1.2.4 to 1.2.5", "from 1.2.5 to 1.3.0"]


async def test_only_its_tag_takes_a_pre_release_and_that_does_not_lead_to_the_next(
    leader: Leader, repository: Repository
) -> None:
    publish(repository, "1.2.4 1.3.0", latest="1.2.4")
    await leader.deploy(f"{repository.name}:1.2.4")
    await leader.check()
    await leader.deployer.change("POST /v1/stacks/shop/updates", to="major")
    assert leader.list_updates() == []

    await leader.deployer.change("POST /v1/stacks/shop/updates", to="1.3.0")
    await activate(leader)
    await leader.check()
    publish(repository, "1.2.5 1.4.0", latest="1.2.5")

    assert leader.list_messages() == ["from 1.2.4 to 1.3.0"]
    assert await list_offers(leader) == ["1.4.0?"]


async def test_a_channel_is_abandoned_two_months_after_a_version_has_passed_it(
    leader: Leader, repository: Repository
) -> None:
    publish(repository, "1.2.4 1.2.5", latest="1.2.5")
    await leader.deploy(f"{repository.name}:1.2.4")
    await leader.check()
    publish(repository, "1.3.0")

    offers = []
    for day in (300, 359, 361):
        leader.skipped_s = day * DAY_S
        offers.append(await list_offers(leader))

    assert offers == [["1.2.5", "1.3.0?"], ["1.2.5", "1.3.0?"], ["1.2.5", "1.3.0"]]


@pytest.mark.parametrize("follows_branch", [False, True])
async def test_channels_stay_within_the_budget_of_requests(
    leader: Leader, proxy: Proxy, served: str, follows_branch: bool
) -> None:
    repository = Repository(served)
    publish(repository, " ".join(f"1.{minor}.0" for minor in range(20)))
    await leader.deploy(f"{proxy.name(repository)}:1.0.0")
    await leader.check()
    proxy.counts.clear()

    days = 56
    for day in range(days):
        if day % 7 == 0:
            released = f"commit {day}" if follows_branch else f"1.{19 + day // 7}.0"
            publish(repository, f"1.{20 + day // 7}.0", latest=released, stable=released)
        leader.skipped_s = day * DAY_S
        await leader.run(rounds=1)

    assert days < proxy.counts.total() <= days * watches.DAILY_REQUESTS_PER_SERVICE
