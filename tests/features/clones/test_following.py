"""A clone gets the restrictions that its parent adds later, and a removal or a rollback lifts none."""

from collections.abc import Callable
from pathlib import Path

import bcrypt
import pytest

from swarmlet.features.clones.following import plan_updates
from swarmlet.features.deployments.undo.rollback import build_rollback, plan_rollback
from swarmlet.model.clones import CloneStep
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.services.revision_history import roll_back_service
from swarmlet.workloads.encryption.state_keys import current_state_key
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.stack_isolation import route_restrictions
from tests.api.access.access_builders import a_guarded_api
from tests.api.api_builders import TOKEN
from tests.features.clones.clone_builders import (
    create_clone,
    deploy_to_clone,
    follow_parents,
    list_specs,
    parse_compose,
)
from tests.features.clones.test_restrictions import OFFICE, ROUTE, a_cloned_shop, describe, list_rules, remove_shop
from tests.workloads.controllers.controllers_builders import FakeCluster

WEB = ServiceId("copy.web")
PUBLIC = describe(f"x-swarmlet: {{{ROUTE}}}")
OFFICE_ONLY = describe(f"x-swarmlet: {{ingress: [{{host: shop.test, port: 80, allow_from: [{OFFICE}]}}]}}")
HASHES = [bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode() for _ in range(3)]


def describe_login(password_hash: str, path: str = "/") -> str:
    users = f"basic_auth: {{ada: '{password_hash.replace('$', '$$')}'}}"
    return f"x-swarmlet: {{ingress: [{{host: shop.test, path: {path}, port: 80, {users}}}]}}"


def change_shop(cluster: FakeCluster, compose: str) -> list[str]:
    cluster.deploy(parse_compose("shop", compose))
    return follow_parents(cluster)


def roll_back_stack(cluster: FakeCluster) -> None:
    first = cluster.state.deployments[StackName("copy")][1].value
    planned = plan_rollback(cluster.state, cluster.observed, first, cluster.now)
    assert cluster.commit(build_rollback(cluster.state, planned, cluster.now))


def roll_back_web(cluster: FakeCluster) -> None:
    assert cluster.commit(roll_back_service(cluster.state, WEB, 1, cluster.now))


def fail_a_deploy(cluster: FakeCluster) -> None:
    cluster.bad_images.add("web:bad")
    rollback = "deploy: {update_config: {failure_action: rollback}}, "
    deploy_to_clone(cluster, parse_compose("copy", PUBLIC.replace("web:1', ", f"web:bad', {rollback}")))
    cluster.settle()
    cluster.now += 3600
    cluster.settle()


def test_clones_of_clones_follow_and_keep_their_tasks() -> None:
    cluster = a_cloned_shop(PUBLIC)
    create_clone(cluster, "grandchild", parent="copy")
    cluster.settle()
    tasks = cluster.running(WEB)

    assert not change_shop(cluster, OFFICE_ONLY)
    cluster.settle()

    for stack in ("copy", "grandchild"):
        assert [policy.allow_from for _, policy in list_specs(cluster, stack)["web"].served_routes] == [(OFFICE,)]
    assert tasks and cluster.running(WEB) == tasks


def test_loosened_parent_opens_the_clone_at_its_next_deploy() -> None:
    cluster = a_cloned_shop(OFFICE_ONLY)

    change_shop(cluster, PUBLIC)
    assert list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}

    deploy_to_clone(cluster, parse_compose("copy", PUBLIC))
    assert list_rules(cluster) == {"copy.shop.test/": ()}


@pytest.mark.parametrize("later_host", ["a.shop.test", "b.shop.test"])
def test_removed_route_of_the_parent_stays_closed(later_host: str) -> None:
    both = "x-swarmlet: {ingress: [{host: shop.test, port: 80}, {host: %s, port: 81, %s}]}"
    cluster = a_cloned_shop(describe(both % ("a.shop.test", f"allow_from: [{OFFICE}]")))

    change_shop(cluster, PUBLIC)
    deploy_to_clone(cluster, parse_compose("copy", describe(both % (later_host, ""))))

    assert list_rules(cluster) == {"copy.shop.test/": (), f"copy.{later_host}/": "denied"}


def test_removed_service_of_the_parent_keeps_its_callers_and_loses_its_ports() -> None:
    database = f"db: {{image: 'tool:1', ports: ['9000:80'], x-swarmlet: {{allow_from: [{OFFICE}]}}}}"
    cluster = a_cloned_shop(describe("", database), allowances=["ports"])

    change_shop(cluster, describe())
    assert not list_specs(cluster)["db"].template.ports

    deploy_to_clone(cluster, parse_compose("copy", describe("", "db: {image: 'tool:1'}")))
    assert list_specs(cluster)["db"].allow_from == (
        AllowedSource(network="copy_default"),
        AllowedSource(addresses=OFFICE),
    )


def test_next_stack_with_the_name_of_the_parent_changes_nothing() -> None:
    cluster = a_cloned_shop(OFFICE_ONLY)
    remove_shop(cluster)

    change_shop(cluster, PUBLIC)
    deploy_to_clone(cluster, parse_compose("copy", PUBLIC))

    assert list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}


def test_only_the_latest_password_works_although_the_files_have_the_first() -> None:
    first, *later = [describe(describe_login(password_hash)) for password_hash in HASHES]
    cluster = a_cloned_shop(first)

    for compose in later:
        change_shop(cluster, compose)
    deploy_to_clone(cluster, parse_compose("copy", first))

    ((_, policy),) = list_specs(cluster)["web"].served_routes
    assert policy.users == {"ada": HASHES[-1]} and not policy.is_denied


def test_password_stops_working_if_its_route_has_moved() -> None:
    cluster = a_cloned_shop(describe(describe_login(HASHES[0], "/admin")))

    change_shop(cluster, describe(describe_login(HASHES[1], "/manage")))

    assert set(list_rules(cluster).values()) == {"denied"}


@pytest.mark.parametrize("roll_back", [roll_back_stack, roll_back_web, fail_a_deploy])
def test_rollback_does_not_reopen_a_clone(roll_back: Callable[[FakeCluster], None]) -> None:
    cluster = a_cloned_shop(PUBLIC)
    cluster.settle()
    if roll_back is not fail_a_deploy:
        deploy_to_clone(cluster, parse_compose("copy", PUBLIC.replace("web:1", "web:2")))
        cluster.settle()
    change_shop(cluster, OFFICE_ONLY)

    roll_back(cluster)

    assert list_specs(cluster)["web"].template.image == "web:1"
    assert list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}


def test_only_the_stack_returns_to_a_revision_with_a_withdrawn_port() -> None:
    cluster = a_cloned_shop(describe("ports: ['9000:80']"), allowances=["ports"])
    cluster.settle()
    change_shop(cluster, describe("ports: ['127.0.0.1:9000:80']"))
    cluster.settle()

    with pytest.raises(AdmissionError, match="more open than its parent"):
        roll_back_web(cluster)
    roll_back_stack(cluster)

    assert not list_specs(cluster)["web"].template.ports


@pytest.mark.parametrize("excludes_data", [False, True])
def test_constraint_is_followed_unless_it_excludes_the_data(excludes_data: bool) -> None:
    web = "volumes: ['data:/data'], x-swarmlet: {allow_from: %s}, deploy: {placement: {constraints: %s}}"
    cluster = a_cloned_shop(describe(web % ("[0.0.0.0/0]", "[]"), "", "volumes: {data: }"))
    cluster.settle()
    constraint = "node.hostname!=n1" if excludes_data else "node.hostname!=n2"

    problems = change_shop(cluster, describe(web % (f"[{OFFICE}]", f"[{constraint}]"), "", "volumes: {data: }"))

    spec = list_specs(cluster)["web"]
    assert spec.allow_from == (AllowedSource(addresses=OFFICE),)
    assert list(map(str, spec.placement.constraints)) == ([] if excludes_data else [constraint])
    assert ["has data on n1" in problem for problem in problems] == ([True] if excludes_data else [])


def test_clone_that_cannot_be_restricted_is_closed_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = ", ".join(f"{{host: shop.test, path: /{number}, port: 80}}" for number in range(20))
    cluster = a_cloned_shop(PUBLIC, describe(f"x-swarmlet: {{ingress: [{paths}]}}"))
    create_clone(cluster, "small")
    monkeypatch.setattr(route_restrictions, "COMPARISONS_MAX", 10)

    (problem,) = change_shop(cluster, OFFICE_ONLY)

    assert "the clone copy admits no client" in problem
    assert set(list_rules(cluster).values()) == {"denied"}
    assert [policy.allow_from for _, policy in list_specs(cluster, "small")["web"].served_routes] == [(OFFICE,)]
    roll_back_stack(cluster)
    assert list_rules(cluster) == {"copy.shop.test/": "denied"}


def test_unsanitized_clone_is_restricted_and_stays_held() -> None:
    cluster = a_cloned_shop(PUBLIC, sanitizer=["web", "scrub"])
    assert cluster.commit(cluster.state.clones["copy"].build_update(step=CloneStep.SANITIZING))

    change_shop(cluster, OFFICE_ONLY)

    assert cluster.state.services[WEB].value.hold and list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}


async def test_rotated_password_is_stored_for_the_clone_and_its_rollbacks(tmp_path: Path) -> None:
    async with a_guarded_api(tmp_path) as api:
        consensus, state = api.agent.consensus, api.agent.consensus.replica.state

        def plan_writes() -> list[Transaction]:
            inputs = api.agent.take_snapshot().reconcile_input
            updates = plan_updates(inputs, api.vault, current_state_key(state, api.vault))
            return [update.transaction for update in updates if update.transaction.operations]

        assert (await api.deploy(TOKEN, "shop", describe_login(HASHES[0])))[0] == 200
        assert (await api.ask(TOKEN, "POST /v1/stacks/shop/clones", json={"name": "copy"}))[0] == 200
        assert not plan_writes()
        await consensus.submit(state.clones["copy"].build_update(step=CloneStep.CREATED))
        assert (await api.deploy(TOKEN, "copy", f"user: '1', {describe_login(HASHES[0])}"))[0] == 200
        assert (await api.deploy(TOKEN, "shop", describe_login(HASHES[1])))[0] == 200
        for transaction in plan_writes():
            await consensus.submit(transaction)

        first = state.deployments[StackName("copy")][1].value
        snapshot = api.agent.take_snapshot()
        planned = plan_rollback(state, snapshot.observed, first, snapshot.now)
        assert (await consensus.submit(build_rollback(state, planned, snapshot.now))).succeeded

        web = state.services[WEB].value
        ((_, policy),) = decrypt_spec(state, api.vault, web.id, web.spec).served_routes
        assert policy.users == {"ada": HASHES[1]} and not policy.is_denied
        assert not plan_writes()
        stored = web.model_dump_json() + state.clones["copy"].value.model_dump_json()
        assert not any(password_hash in stored for password_hash in HASHES)
