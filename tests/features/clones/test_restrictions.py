"""A clone has the restrictions of its parent, also after other files have been deployed to it."""

from pathlib import Path
from typing import Any

import bcrypt
import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.deployments.plan.release import isolate_if_clone
from swarmlet.model.clones import CloneStep
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.policy import PolicyException, SecurityLevel, SecurityPolicy
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.transaction import build_write
from swarmlet.network.routing.routes import RouteTable
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.inheritance import build_policy_copy, find_restrictions_to_inherit
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.encryption.templates import decrypt_spec
from tests.api.access.access_builders import a_guarded_api
from tests.api.api_builders import TOKEN
from tests.features.clones.clone_builders import create_clone, deploy_to_clone, list_specs, parse_compose
from tests.workloads.controllers.controllers_builders import FakeCluster

OFFICE = "192.0.2.0/24"
ROUTE = "ingress: [{host: shop.test, port: 80}]"


def describe(web: str = "", others: str = "", top_level: str = "") -> str:
    return f"services:\n  web: {{image: 'web:1', {web}}}\n  {others}\n{top_level}"


def a_cloned_shop(compose: str, later_files: str = "", **fields: Any) -> FakeCluster:
    cluster = FakeCluster.of("n1")
    cluster.deploy(parse_compose("shop", compose))
    create_clone(cluster, **fields)
    if later_files:
        deploy_to_clone(cluster, parse_compose("copy", later_files))
    return cluster


def list_rules(cluster: FakeCluster) -> dict[str, tuple[str, ...] | str]:
    """Return the allowed addresses of each of the clone's routes, or that it is denied."""
    rules = RouteTable.from_state(cluster.state, cluster.observed, NodeId("n1")).rules
    return {
        rule.host + rule.path: "denied" if rule.denial else rule.allow_from for rule in rules if rule.stack == "copy"
    }


def remove_shop(cluster: FakeCluster) -> None:
    assert cluster.commit(build_stack_removal(cluster.state, StackName("shop")))


def test_route_admits_only_the_callers_of_its_service() -> None:
    cluster = a_cloned_shop(describe(f"x-swarmlet: {{allow_from: [{OFFICE}], {ROUTE}}}"))

    assert list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}


def test_preview_of_a_restricted_port_gets_a_restricted_route() -> None:
    cluster = a_cloned_shop(describe(f"ports: ['9000:80'], x-swarmlet: {{allow_from: [{OFFICE}]}}"), domain="dev.test")

    assert list_rules(cluster) == {"copy.dev.test/": (OFFICE,)}


def test_callers_are_the_services_and_networks_of_the_clone() -> None:
    callers = "[worker, bank.api, {network: default}]"
    cluster = a_cloned_shop(describe(f"x-swarmlet: {{allow_from: {callers}}}", "worker: {image: 'worker:1'}"))

    assert list_specs(cluster)["web"].allow_from == (
        AllowedSource(service="copy.worker"),
        AllowedSource(service="bank.api"),
        AllowedSource(network="copy_default"),
    )


def test_later_files_choose_only_the_callers_within_the_clone() -> None:
    worker = "worker: {image: 'worker:1'}"
    later_files = describe("x-swarmlet: {allow_from: [worker, bank.api, 0.0.0.0/0]}", worker)

    cluster = a_cloned_shop(describe(f"x-swarmlet: {{allow_from: [{OFFICE}]}}"), later_files)

    assert list_specs(cluster)["web"].allow_from == (
        AllowedSource(service="copy.worker"),
        AllowedSource(addresses=OFFICE),
    )


def test_deploy_says_that_the_clone_stays_restricted() -> None:
    restricted = describe(f"x-swarmlet: {{allow_from: [{OFFICE}], {ROUTE}}}")
    state = a_cloned_shop(restricted).state

    same = isolate_if_clone(state, Vault(), parse_compose("copy", restricted))
    opened = isolate_if_clone(state, Vault(), parse_compose("copy", describe(f"x-swarmlet: {{{ROUTE}}}")))

    assert not same.warnings and "restricts web more than these files" in opened.warnings[0]


@pytest.mark.parametrize(("admin_restriction", "allowed"), [("", ()), (f"allow_from: [{OFFICE}]", (OFFICE,))])
def test_new_service_on_a_new_host_gets_all_restrictions(admin_restriction: str, allowed: tuple[str, ...]) -> None:
    admin = f"{{host: a.shop.test, port: 81, {admin_restriction}}}"
    web = f"x-swarmlet: {{ingress: [{{host: shop.test, port: 80}}, {admin}]}}"
    adminer = "adminer: {image: 'adminer:1', x-swarmlet: {ingress: [{host: db.shop.test, port: 80}]}}"

    rules = list_rules(a_cloned_shop(describe(web), describe(web, adminer)))

    assert (rules["copy.shop.test/"], rules["copy.db.shop.test/"]) == ((), allowed)


def test_service_that_only_its_host_could_reach_gets_no_route_or_public_port() -> None:
    web = f"x-swarmlet: {{{ROUTE}}}"
    private = "db: {image: 'tool:1', ports: ['127.0.0.1:9000:80']}"
    public = "db: {image: 'tool:1', ports: ['9000:80'], x-swarmlet: {ingress: [{host: db.shop.test, port: 80}]}}"

    cluster = a_cloned_shop(describe(web, private), describe(web, public), allowances=["ports"])

    assert list_rules(cluster)["copy.db.shop.test/"] == "denied"
    assert not list_specs(cluster)["db"].template.ports


def test_passthrough_does_not_bypass_the_restriction_of_a_path() -> None:
    routes = f"[{{host: shop.test, port: 80}}, {{host: shop.test, path: /admin, port: 80, allow_from: [{OFFICE}]}}]"
    passthrough = describe("x-swarmlet: {ingress: [{host: shop.test, port: 80, protocol: tls}]}")

    cluster = a_cloned_shop(describe(f"x-swarmlet: {{ingress: {routes}}}"), passthrough)

    assert list_rules(cluster)["copy.shop.test/"] == (OFFICE,)


def test_hosts_that_would_have_one_name_stay_apart() -> None:
    routes = "[{host: [a.test, a.b-c.test, a-b.c.test], port: 80}]"

    assert len(list_rules(a_cloned_shop(describe(f"x-swarmlet: {{ingress: {routes}}}"), domain="dev.test"))) == 3


def test_default_middleware_of_the_parent_does_not_end_with_it() -> None:
    middlewares = f"middlewares: {{office: {{default: true, allow_from: [{OFFICE}]}}}}"
    cluster = a_cloned_shop(describe(f"x-swarmlet: {{{middlewares}, {ROUTE}}}"))
    assert list_rules(cluster) == {"copy.shop.test/": (OFFICE,)}

    remove_shop(cluster)

    assert list_rules(cluster) == {"copy.shop.test/": "denied"}


def test_later_files_lift_no_constraint_quota_or_internal_network() -> None:
    web = "volumes: ['data:/data'], deploy: {placement: {constraints: [node.labels.trusted==yes]}}"
    limited = "volumes: {data: {x-swarmlet: {size: 100M}}}\nnetworks: {default: {internal: true}}"
    renamed = "services: {app: {image: 'web:1', volumes: ['data:/data'], networks: [shared]}}"
    later_files = f"{renamed}\nvolumes: {{data: }}\nnetworks: {{shared: {{name: shared}}}}"

    cluster = a_cloned_shop(describe(web, "", limited), later_files, allowances=["outbound", "networks"])

    app = list_specs(cluster)["app"]
    assert list(map(str, app.placement.constraints)) == ["node.labels.trusted==yes"]
    assert app.isolated and "shared" not in app.networks
    assert app.volume_options["copy_data"].size_bytes and not app.volume_options["copy_data"].keep_snapshots_s


def test_clone_does_not_join_a_host_of_another_stack() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(parse_compose("shop", describe(f"x-swarmlet: {{{ROUTE}}}")))
    cluster.deploy(
        parse_compose("bank", describe("x-swarmlet: {ingress: [{host: api.shop.test, path: /v1, port: 80}]}"))
    )

    with pytest.raises(AdmissionError, match=r"would share api\.shop\.test"):
        create_clone(cluster, "api")


def test_rehearsal_ends_with_its_stack_although_another_takes_the_name() -> None:
    cluster = a_cloned_shop(describe(), name="rehearsal--shop-1", has_routes=False)
    remove_shop(cluster)
    cluster.deploy(parse_compose("shop", describe()))

    for transaction in advance_clones(ReconcileInput(cluster.state, cluster.observed, cluster.now)).transactions:
        assert cluster.commit(transaction)

    assert list(cluster.state.stacks) == ["shop"]


async def test_login_of_the_parent_is_stored_for_later_deploys(tmp_path: Path) -> None:
    password_hash = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()
    users = f"basic_auth: {{ada: '{password_hash.replace('$', '$$')}'}}"
    protected = f"x-swarmlet: {{ingress: [{{host: shop.test, port: 80, {users}}}]}}"
    async with a_guarded_api(tmp_path) as api:
        consensus, state = api.agent.consensus, api.agent.consensus.replica.state
        assert (await api.deploy(TOKEN, "shop", protected))[0] == 200
        assert (await api.ask(TOKEN, "POST /v1/stacks/shop/clones", json={"name": "copy"}))[0] == 200
        await consensus.submit(state.clones["copy"].build_update(step=CloneStep.CREATED))

        for later_files in (protected, f"x-swarmlet: {{{ROUTE}}}"):
            assert (await api.deploy(TOKEN, "copy", later_files))[0] == 200

            web = state.services["copy.web"].value
            ((_, policy),) = decrypt_spec(state, api.vault, web.id, web.spec).served_routes
            assert policy.users == {"ada": password_hash} and not policy.is_denied


def store_policy(cluster: FakeCluster, **fields: Any) -> None:
    policy = SecurityPolicy(scope="shop", **fields)
    assert cluster.commit(build_write(policy, cluster.state.tables["policies/"].objects.get("shop")))


def test_clone_has_the_policy_of_its_parent_and_not_of_the_next_stack_with_that_name() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(parse_compose("shop", describe()))
    store_policy(cluster, registries=("registry.test",), tasks_max=5)
    create_clone(cluster)
    create_clone(cluster, "grandchild", parent="copy")

    for stack in ("copy", "grandchild"):
        with pytest.raises(AdmissionError, match="names no allowed registry"):
            deploy_to_clone(cluster, parse_compose(stack, describe("user: '1'")))
    store_policy(cluster, tasks_max=3)
    assert effective_policy(cluster.state, "copy").tasks_max == 3
    remove_shop(cluster)
    cluster.deploy(parse_compose("shop", describe()))
    assert effective_policy(cluster.state, "copy").tasks_max == 5


def test_copy_gets_only_the_exceptions_to_the_rules_that_it_inherits() -> None:
    cluster = a_cloned_shop(describe())
    exceptions = [PolicyException(rule=rule, owner="ada") for rule in ("host-paths", "non-root-user")]
    store_policy(cluster, level=SecurityLevel.RESTRICTED, exceptions=exceptions, host_paths=("/srv",))
    assert cluster.commit(build_policy_copy(cluster.state, find_restrictions_to_inherit(cluster.state, "shop"), "old"))

    for stack in ("copy", "old"):
        policy = effective_policy(cluster.state, stack)
        assert (policy.level, policy.host_paths) == (SecurityLevel.RESTRICTED, ())
        assert [exception.rule for exception in policy.exceptions] == ["non-root-user"]
