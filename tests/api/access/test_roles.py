"""Tokens and RBAC. The numbers in test names refer to the threats in docs/concepts/threats.md."""

import json
import re
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

from swarmlet.api.access import authentication, middleware
from swarmlet.api.authorization import Requirement, get_requirement
from swarmlet.api.endpoint import Scope
from swarmlet.model.access import AccessGrant, AccessRole, Permission, Principal, withhold_no_stack
from swarmlet.model.authority import NODE_CERTIFICATES
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.revisions import Revision
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.tenancy import check_certificate_hosts
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN

BANKS_TASK = "0123456789ab"
OF_THE_BANK = {"stack": "bank", "service": "bank.web", "job": "bank.web", "task": BANKS_TASK, "volume": "ledger"}
BANKS_NETWORK = "networks: [n]", "networks: {n: {name: bank_default, external: true}}"


def at(host: str, path: str = "/") -> str:
    return f"x-swarmlet: {{ingress: [{{host: '{host}', path: {path}, port: 80}}]}}"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    """An API with the stack `bank`, which has one task and one volume."""
    async with a_guarded_api(tmp_path) as guarded:
        reported = await guarded.deploy(
            TOKEN, "bank", f"environment: {{DSN: hunter2}}, command: [hunter2], {at('bank.example')}"
        )
        assert reported[0] == 200, reported
        service = guarded.agent.consensus.replica.state.services["bank.web"].value
        task = Task(
            id=BANKS_TASK,
            service=service.id,
            slot=1,
            node=NODE,
            revision=service.revision,
            template=service.spec.template,
            created_at=0,
        )
        volume = Volume(name="ledger", id=VolumeId("ledger"), stack=StackName("bank"), node=NODE, created_at=0)
        await guarded.agent.consensus.submit(build_write(task, None).merge(build_write(volume, None)))
        yield guarded


def guarded_routes(api: GuardedApi) -> Iterator[tuple[str, Requirement]]:
    """Yield the method and path of each protected route, aimed at `bank`, and its required permission."""
    for route in api.app.router.routes():
        if (needed := get_requirement(route.handler)) and needed.permission:
            path = re.sub(r"\{(\w+)\}", lambda part: OF_THE_BANK.get(part[1], "x"), route.resource.canonical)
            yield f"{route.method} {path}", needed


async def test_t4_1_every_route_declares_a_permission_or_is_refused(api: GuardedApi) -> None:
    routes = api.app.router.routes()

    assert {route.resource.canonical for route in routes if get_requirement(route.handler) is None} == {"/forgotten"}
    assert (await api.ask(TOKEN, "GET /forgotten"))[0] == 403


async def test_t4_2_every_route_requires_a_credential(api: GuardedApi) -> None:
    assert [line for line, _ in guarded_routes(api) if (await api.ask(None, line))[0] != 401] == []


async def test_t4_2_token_is_accepted_only_unmodified_and_in_its_header(api: GuardedApi) -> None:
    token = await api.issue("admin")
    digest = authentication.credential_digest(token.encode())

    assert (await api.ask(token, "GET /v1/status"))[0] == 200
    for name in ("token", "access_token", "Authorization"):
        assert (await api.ask(None, f"GET /v1/status?{name}={token}"))[0] == 401
    assert (await api.ask(None, "GET /v1/status", headers={"Cookie": f"token={token}"}))[0] == 401
    for forged in (token[:-1], token + "0", "swapi_", digest, "swapi_" + digest):
        assert (await api.ask(forged, "GET /v1/status"))[0] == 401


async def test_t4_3_a_viewer_cannot_write(api: GuardedApi) -> None:
    viewer = await api.issue("viewer")
    changes = [line for line, _ in guarded_routes(api) if not line.startswith(("GET", "HEAD"))]

    assert [line for line in changes if (await api.ask(viewer, line))[0] != 403] == ["POST /v1/dashboard/links"]
    assert (await api.ask(viewer, "GET /metrics"))[0] == 200


async def test_t4_4_viewer_cannot_read_spec_values_or_token_digests(api: GuardedApi) -> None:
    viewer, deployer = await api.issue("viewer"), await api.issue("deployer")
    reads = [
        line for line, _ in guarded_routes(api) if line.startswith("GET") and not line.endswith(("/events", "/traffic"))
    ]

    everything = "".join([(await api.ask(viewer, line))[1] for line in reads])

    assert "environment.DSN" in everything
    assert "hunter2" not in everything and authentication.credential_digest(deployer.encode()) not in everything
    assert "hunter2" in (await api.ask(deployer, "GET /v1/services/bank.web/config"))[1]
    assert not any(deployer.encode() in stored.value for stored in api.agent.consensus.store.scan(""))


@pytest.mark.parametrize("holder", [("operator",), ("admin", "*")])
async def test_t4_5_only_an_admin_of_the_cluster_gets_credentials_or_a_backup(
    api: GuardedApi, holder: tuple[str, ...]
) -> None:
    token = await api.issue(*holder)

    for line in ("POST /v1/access/tokens", "GET /v1/access/credentials", "GET /v1/backup", "PUT /v1/voters"):
        assert (await api.ask(token, line))[0] == 403


def test_t4_5_exec_and_read_secrets_are_separate_permissions() -> None:
    operator = Principal("a", (AccessGrant(role=AccessRole.OPERATOR),))
    debugger = Principal(
        "b",
        (AccessGrant(role=AccessRole.VIEWER, stacks=("shop-*",), permissions=(Permission.EXEC,)),),
        find_withheld=withhold_no_stack,
    )

    assert not operator.has_permission(Permission.EXEC, "shop-1") and not operator.has_permission(
        Permission.READ_SECRETS, "shop-1"
    )
    assert debugger.has_permission(Permission.EXEC, "shop-1")
    assert not debugger.has_permission(Permission.EXEC, "my-shop-1") and not debugger.has_permission(
        Permission.READ_SECRETS, "shop-1"
    )


def test_stack_grant_gives_no_access_without_the_check_for_unsanitized_clones() -> None:
    stack_grant = AccessGrant(role=AccessRole.ADMIN, stacks=("*",))
    cluster_grant = AccessGrant(role=AccessRole.VIEWER)

    assert not Principal("a", (stack_grant,)).can_read("shop")
    assert Principal("b", (cluster_grant,)).can_read("shop")


async def test_t4_6_a_pattern_grants_the_stacks_that_match_it_and_no_others(api: GuardedApi) -> None:
    """test_other_stack.py tries every endpoint."""
    token = await api.issue("deployer", "shop-*")

    assert (await api.ask(token, "DELETE /v1/stacks/bank"))[0] == 403
    assert (await api.ask(token, "GET /v1/runs/unknown"))[0] == 404
    assert (await api.deploy(token, "shop-1", f"volumes: ['d:/d'], {at('shop.example')}", "volumes: {d: }"))[0] == 200
    assert (await api.deploy(token, "shop-2", "networks: [n]", "networks: {n: {name: shop-1_default}}"))[0] == 200
    assert (await api.ask(token, "DELETE /v1/stacks/shop-1"))[0] == 200


async def test_t4_7_listings_and_errors_leave_out_other_stacks(api: GuardedApi) -> None:
    token = await api.issue("viewer", "shop")
    listings = [
        line for line, needed in guarded_routes(api) if needed.access.scope is Scope.FILTERED and "/events" not in line
    ]
    unknown = ["GET /v1/stacks/shop", "GET /v1/services/shop.x", "GET /v1/tasks?stack=*", "GET /v1/services?stack=*"]

    assert [line for line in listings + unknown if "bank" in (await api.ask(token, line))[1]] == []
    assert json.loads((await api.ask(token, "GET /v1/tasks?stack=bank"))[1])["items"] == []


async def test_t4_7_events_leave_out_other_stacks(api: GuardedApi) -> None:
    founded = api.agent.consensus.replica.state.tables[NODE_CERTIFICATES].objects[NODE].revision
    async with await api.open(await api.issue("viewer", "shop"), f"GET /v1/events?from={founded}") as stream:
        await api.deploy(TOKEN, "shop")
        seen = await stream.content.readuntil(b"services/shop.web")

    assert b"bank" not in seen and BANKS_TASK.encode() not in seen and b"credentials/" not in seen


@pytest.mark.parametrize(
    ("service", "rest"),
    [
        BANKS_NETWORK,
        ("", "networks: {default: {name: bank_default}}"),
        ("volumes: ['d:/d']", "volumes: {d: {name: bank_data}}"),
        ("volumes: ['d:/d']", "volumes: {d: {external: true}}"),
        ("volumes: ['db_data:/d']", "volumes: {db_data: }"),
        (at("bank.example", "/login"), ""),
        (at("*.some.example"), ""),
        ("x-swarmlet: {priority: 10}", ""),
        ("x-swarmlet: {placement: {anti_affinity: [{service: bank.web}]}}", ""),
        ("volumes: ['d:/d']", "volumes: {d: {driver_opts: {type: nfs, o: addr=10.0.0.9, device: ':/bank'}}}"),
    ],
)
async def test_t4_8_deployer_cannot_use_other_stacks_resources_unless_granted(
    api: GuardedApi, service: str, rest: str
) -> None:
    token = await api.issue("deployer", "shop")
    await api.deploy(TOKEN, "shop_db")
    external = Volume(name="d", id=VolumeId("v"), stack=StackName("bank"), node=NODE, created_at=0)
    await api.agent.consensus.submit(build_write(external, None))

    status, reported = await api.deploy(token, "shop", service, rest)

    assert (status, json.loads(reported)["refusals"][0]["rule"]) == (403, "other-stack"), reported
    assert (await api.deploy(TOKEN, "shop", service, rest))[0] == 200
    assert (await api.deploy(token, "shop", f"command: [new], {service}", rest))[0] == 200


@pytest.mark.parametrize(
    ("service", "rest"),
    [
        (at("BANK.example", "/login"), ""),
        (at("bank.example.", "/login"), ""),
        ("expose: [80], labels: {traefik.http.routers.a.rule: 'Host(`BANK.example`) && PathPrefix(`/login`)'}", ""),
        ("volumes: ['d:/d']", "volumes: {d: {name: shop_x/../bank_data}}"),
        ("volumes: ['d:/d']", "volumes: {d: {external: {name: shop_x/../bank_data}}}"),
        ("networks: [n]", 'networks: {n: {name: "shop_\\e]0;title\\a"}}'),
        ("volumes_from: ['container:bank.web']", ""),
        ("network_mode: 'container:bank.web'", ""),
    ],
)
async def test_t4_8_alternative_spellings_do_not_bypass_stack_isolation(
    api: GuardedApi, service: str, rest: str
) -> None:
    status, reported = await api.deploy(await api.issue("deployer", "shop"), "shop", service, rest)

    assert status in (403, 422), reported


@pytest.mark.parametrize(
    ("service", "banks", "shops"),
    [
        ("volumes: ['d:/d:ro']", "volumes: {d: {name: shop_d}}", "volumes: {d: {}}"),
        ("volumes: ['d:/d']", "volumes: {d: {name: 'shop_d{{.Task.Slot}}'}}", "volumes: {d: {name: shop_d2}}"),
        ("volumes: ['d:/d']", "volumes: {d: {name: shop_d2}}", "volumes: {d: {name: 'shop_d{{.Task.Slot}}'}}"),
        ("networks: [n]", "networks: {n: {name: shop_n}}", "networks: {n: {}}"),
    ],
)
async def test_t4_8_a_name_that_another_stack_uses_is_not_owned_by_its_prefix(
    api: GuardedApi, service: str, banks: str, shops: str
) -> None:
    assert (await api.deploy(TOKEN, "other", service, banks))[0] == 200

    status, reported = await api.deploy(await api.issue("deployer", "shop"), "shop", service, shops)

    assert (status, json.loads(reported)["refusals"][0]["rule"]) == (403, "other-stack"), reported


@pytest.mark.parametrize(("taken", "desired"), [("127.0.0.1", "[::1]"), ("0.0.0.0", "[::]"), ("[::1]", "0.0.0.0")])
async def test_t4_27_a_port_is_not_split_between_stacks_by_address_family(
    api: GuardedApi, taken: str, desired: str
) -> None:
    assert (await api.deploy(TOKEN, "other", f"ports: ['{taken}:5432:80']"))[0] == 200

    assert (await api.deploy(TOKEN, "shop", f"ports: ['{desired}:5432:80']"))[0] == 409
    assert (await api.deploy(TOKEN, "other", f"ports: ['{taken}:5432:80', '{desired}:5432:80']"))[0] == 200


async def test_t4_8_rollback_does_not_restore_revoked_access(api: GuardedApi) -> None:
    await api.deploy(TOKEN, "shop", "volumes: ['d:/d']", "volumes: {d: {name: bank_data}}")
    old = api.agent.consensus.replica.state.services["shop.web"].value
    await api.agent.consensus.submit(
        build_write(Revision(service=old.id, number=1, revision=old.revision, spec=old.spec, started_at=0), None)
    )
    await api.deploy(TOKEN, "shop")

    status, reported = await api.ask(
        await api.issue("deployer", "shop"), "POST /v1/stacks/shop/rollback", json={"service": "web", "to": 1}
    )

    assert status == 403 and "bank_data" in reported, reported


async def test_t4_8_deployer_cannot_import_a_certificate_for_another_host(api: GuardedApi) -> None:
    await api.deploy(TOKEN, "shop", at("shop.example"))
    state = api.agent.consensus.replica.state
    stack = StackSpec(name="shop", services={"web": state.services["shop.web"].value.spec})
    deployer = Principal(
        "a", (AccessGrant(role=AccessRole.DEPLOYER, stacks=("shop",)),), find_withheld=withhold_no_stack
    )

    check_certificate_hosts(state, deployer, stack, ["shop.example"])
    for foreign in ("bank.example", "*.example"):
        with pytest.raises(AdmissionError, match="not a host of this stack alone"):
            check_certificate_hosts(state, deployer, stack, ["shop.example", foreign])


async def test_t4_9_path_traversal_cannot_escape_a_stack(api: GuardedApi) -> None:
    scoped = await api.issue("deployer", "shop*", name="shop")

    for path in ("shop/../bank", "shop%2F..%2Fbank", "shop/%2e%2e/bank", "shop%00/../bank", "/bank", "%62ank"):
        assert await api.raw(scoped, f"DELETE /v1/stacks/{path}") in (403, 404)
    assert await api.raw("none", "GET /healthz/../v1/backup") == 401
    assert "bank" in api.agent.consensus.replica.state.stacks


@pytest.mark.parametrize("end", ["revoked", "expired"])
async def test_t4_10_revoked_or_expired_token_is_refused_and_its_streams_close(
    api: GuardedApi, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(middleware, "RECHECK_EVERY_S", 0.01)
    token = await api.issue("deployer", ttl_s=3600)

    async with await api.open(token, "GET /v1/events") as stream:
        assert stream.status == 200
        if end == "revoked":
            await api.ask(TOKEN, "DELETE /v1/access/credentials/deployer")
            await api.issue("deployer")  # reusing the name must not revive the old token
        else:
            monkeypatch.setattr(
                authentication, "time", SimpleNamespace(time=lambda: time.time() + 3601, monotonic=time.monotonic)
            )
        with pytest.raises(aiohttp.ClientPayloadError):
            await stream.read()

    status, reported = await api.ask(token, "PUT /v1/stacks/a")
    assert status == 401 and end in reported


async def test_a_name_is_taken_until_its_credential_expires(api: GuardedApi) -> None:
    await api.issue("viewer", name="old", ttl_s=1e-6)
    await api.issue("viewer", ttl_s=1e-6)
    await api.issue("viewer")

    assert (await api.ask(TOKEN, "POST /v1/access/tokens", json={"name": "viewer", "role": "admin"}))[0] == 409
    listed = json.loads((await api.ask(TOKEN, "GET /v1/access/credentials"))[1])["items"]
    assert [listed_item["name"] for listed_item in listed] == ["viewer"]


@pytest.mark.parametrize(
    "header",
    [
        "Origin: http://localhost.evil.example",
        "Origin: http://localhost@evil.example",
        "Origin: null",
        "Sec-Fetch-Site: cross-site",
    ],
)
async def test_t4_11_cross_origin_browser_request_is_refused(api: GuardedApi, header: str) -> None:
    assert await api.raw(TOKEN, "PUT /v1/stacks/a", header, "X-Forwarded-Host: localhost.evil.example") == 403


@pytest.mark.parametrize("holder", [("deployer",), ("operator",), ("admin", "bank")])
async def test_t7_10_only_an_admin_of_the_cluster_changes_a_policy(api: GuardedApi, holder: tuple[str, ...]) -> None:
    token = await api.issue(*holder)
    changes = [line.replace("/x", "/bank", 1) for line, _ in guarded_routes(api) if "/policies/" in line]

    assert {(await api.ask(token, line))[0] for line in changes} == {403}


@pytest.mark.parametrize("pattern", ["bank", "*"])
async def test_t4_29_a_stacks_admin_may_not_build_on_a_node(api: GuardedApi, pattern: str) -> None:
    admin = await api.issue("admin", pattern)
    builder = await api.issue("admin", pattern, name="builder", permissions=["build"])

    status, refusal = await api.ask(admin, "POST /v1/stacks/bank/builds", json={})

    assert status == 403 and "--allow build" in refusal
    for allowed in (builder, TOKEN):  # only the upgrade to a session is missing
        assert (await api.ask(allowed, "POST /v1/stacks/bank/builds", json={}))[0] == 426
