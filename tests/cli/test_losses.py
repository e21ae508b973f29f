"""Every destructive command shows the same losses in `--dry-run`, in its question, with `--yes` and in the API.

A new destructive command or route fails here until it has a line in `SCENARIOS`.
"""

import asyncio
import json
import os
import re
import shlex
import sys
import time
from collections.abc import AsyncIterator
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import pytest_asyncio
from msgspec.structs import replace

from lab.cluster import ROOT
from swarmlet.api.endpoint import PATH_PARAMETER
from swarmlet.api.route_modules import ROUTE_LOADER
from swarmlet.cli.failures import print_error
from swarmlet.cli.output import format_losses
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.commands.provisioning import removal
from swarmlet.features.machines.commands.provisioning.logins import Logins
from swarmlet.features.machines.ssh import steps
from swarmlet.features.volumes.calls import SnapshotCost, VolumeCalls
from swarmlet.main.cli import app
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import ServiceId
from swarmlet.model.losses import Loss, fingerprint_losses
from swarmlet.model.observed import Liveness
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.transaction import Delete, Put, Transaction
from swarmlet.model.volumes import CopyReport, CopyRole, OperationStep, SnapshotInfo, Volume, VolumeClass, VolumeOptions
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.controllers.services.kept_containers import can_run_in_container
from tests.api.api_builders import NODE, TOKEN
from tests.api.populated_cluster import BACKUP, OPERATION, RUN, PopulatedCluster, a_populated_cluster
from tests.cli.test_tree import DESTROYING, having

RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
POINT_AT = int(time.time() - 10.1 * 86400)
"""So long ago that its age reads the same for hours."""


class Scenario(NamedTuple):
    command: str
    request: str
    """The same through the API, without the prefix `/v1/`."""
    loses: str
    """A pattern for one of the lines."""
    needs_force: bool = False
    body: object = None
    has_own_files: bool = False
    """Whether every container has written a file outside its volumes."""


OWN_FILES = r"ONLY COPY.*loses 1 file outside volumes \(32 B\): /app/secret.key"
SCENARIOS = [
    Scenario("rm shop --detach", "DELETE stacks/shop", "Stack shop is removed"),
    Scenario("rm bank --detach", "DELETE stacks/bank", "inherits its volumes .*ledger, and its stored variables VAULT"),
    Scenario("rm keyed --detach", "DELETE stacks/keyed", "ONLY COPY.*value of KEY in keyed is deleted", True),
    Scenario("rm idle --volumes", "DELETE stacks/idle?volumes=1", "ONLY COPY.*idle_data .* is deleted", True),
    Scenario("rm bank-copy --detach", "DELETE stacks/bank-copy", "ONLY COPY.*bank-copy_data", True),
    Scenario(
        "env unset --stack bank VAULT_CODE", "PATCH stacks/bank/env", "VAULT", body={"values": {"VAULT_CODE": None}}
    ),
    Scenario(
        "env unset --stack keyed KEY", "PATCH stacks/keyed/env", "KEY .* deleted", True, {"values": {"KEY": None}}
    ),
    Scenario(
        "env set --stack keyed KEY=1", "PATCH stacks/keyed/env", "KEY .* replaced", True, {"values": {"KEY": "1"}}
    ),
    Scenario("git disconnect bank", "DELETE stacks/bank/git", "preview bank-pr-1 is deleted"),
    Scenario(
        "git connect bank --no-previews --force",
        "PUT stacks/bank/git",
        "preview bank-pr-1 is deleted",
        body={"options": {"previews": False}, "checks_access": False},
    ),
    Scenario("rm bank-pr-1 --detach", "DELETE stacks/bank-pr-1", "loss: Volume bank-pr-1_data .* is deleted"),
    Scenario("git disconnect unborn", "DELETE stacks/unborn/git", "ONLY COPY.*age key", True),
    Scenario("job cancel bank.interest", f"POST runs/{RUN}/cancel", "is cancelled"),
    Scenario("kubernetes unlock closed", "PUT stacks/closed/volume-lock", "written elsewhere", body={"lock": ""}),
    Scenario("volume rm bank_unused", "DELETE volumes/bank_unused", "earlier data .*snapshot monday", True),
    Scenario("volume rm ledger --snapshot monday", "DELETE volumes/ledger/snapshots/monday", "monday", True),
    Scenario("volume prune closed", "DELETE volumes/closed_data?prune=1", "closed_data .* no backup", True),
    Scenario("volume promote bank_copied", "POST volumes/bank_copied/promote", "writes since .* are lost", True),
    Scenario("volume cancel bank_busy", f"POST volume-operations/{OPERATION}/cancel", "move .* is cancelled"),
    Scenario(
        "volume import ledger old.tar --replace",
        "POST volume-imports",
        "kept only as a snapshot",
        body={"name": "ledger", "replace": True},
    ),
    Scenario(
        "volume import bank_copied old.tar --replace",
        "POST volume-imports",
        "goes on without its data",
        True,
        {"name": "bank_copied", "replace": True},
    ),
    Scenario(
        "restore --volume ledger --from monday --detach",
        "POST volumes/ledger/restore",
        "kept only as a snapshot",
        body={"snapshot": "monday"},
    ),
    Scenario(
        f"restore --volume ledger --from {BACKUP} --detach",
        "POST volume-backups/ledger/restore",
        "gets the data of",
        body={},
    ),
    Scenario(
        "restore timed --from point-{point_at} --detach",
        "POST stacks/timed/restore",
        "Everything written since",
        body={"id": f"point-{POINT_AT}"},
    ),
    Scenario(
        "restore timed --into staged --sanitize 'db true' --detach",
        "POST stacks/staged/refresh",
        "Everything in staged_data is replaced",
        body={"source": "timed", "sanitizer": ["db", "true"]},
    ),
    Scenario(f"backup rm bank {BACKUP}", f"DELETE stack-backups/bank/{BACKUP}", "No later backup", True),
    Scenario("backup repository rm foreign", "DELETE backup-repositories/foreign", "forgets repository foreign"),
    Scenario("backup repository take-over foreign", "POST backup-repositories/foreign/take-over", "expired backups"),
    Scenario("secret rm spare", "DELETE secrets/spare", "secret spare is deleted"),
    Scenario("secret rm spare --config", "DELETE configs/spare", "config spare is deleted"),
    Scenario("secret rm random", "DELETE secrets/random", "ONLY COPY.*generated", True),
    Scenario("secret rotate random --file value", "POST secrets/random/rotate", "replaced", True, {"value": "AAAA"}),
    Scenario(
        "secret rotate random --config --file value", "POST configs/random/rotate", "replaced", True, {"value": "AAAA"}
    ),
    Scenario("image rm bank/teller:1", "DELETE images/tags?name=bank/teller:1", "tag bank/teller:1"),
    Scenario("image prune --older-than 0", "POST images/prune", "registry's unused", body={"older_than_s": 0}),
    Scenario("machine rm node3", "POST nodes/node3/remove", "node3 leaves"),
    Scenario("machine rm dead", "DELETE nodes/dead", "dead leaves"),
    Scenario("machine rm node4", "POST nodes/node4/remove", "ONLY COPY.*loses volume bank_copied", True),
    Scenario("machine drain node3 --deadline 0 --detach", "PUT nodes/node3/drain", "stopped", body={"deadline_s": 0}),
    Scenario("machine drain node1 --detach", "PUT nodes/node1/drain", OWN_FILES, True, has_own_files=True),
    Scenario("volume move ledger node2 --detach", "POST volumes/ledger/move", OWN_FILES, True, {"node": "node2"}, True),
    Scenario("cluster rebalance --detach", "POST rebalance", OWN_FILES, True, has_own_files=True),
    Scenario(
        "restart --rolling bank.rolling --detach", "POST services/bank.rolling/restart", OWN_FILES, True, None, True
    ),
    Scenario("machine pool rm workers", "DELETE node-pools/workers", "server of .* is deleted"),
    Scenario("network cert rm shop.example", "DELETE certificates/shop.example", "with its key"),
    Scenario("alert receiver rm ops", "DELETE receivers/ops", "receiver ops"),
    Scenario("alert silence rm quiet", "DELETE silences/quiet", "silence quiet"),
    Scenario(
        "cluster settings unset alerts.disk_hours",
        "PATCH settings",
        "from 5.* to its default",
        body={"values": {"alerts.disk_hours": None}},
    ),
    Scenario("cluster backup recipients --none", "PUT recipients", RECIPIENT, body={"recipients": []}),
    Scenario("cluster join-token rm {join_token}", "DELETE join-tokens/{join_token}", "is revoked"),
    Scenario("cluster ca rotate --overlap 1h", "POST ca/rotate", "all join tokens", body={"overlap_s": 3600}),
    Scenario("auth rm viewer", "DELETE access/credentials/viewer", "credential viewer"),
    Scenario("auth oidc unset", "DELETE oidc", "logged out"),
    Scenario("auth oidc unmap a", "DELETE oidc/mappings/a", "mapping a"),
    Scenario("policy revoke bank devices", "DELETE policies/bank/exceptions/devices", "exception of bank"),
    Scenario("policy revoke bank /srv", "DELETE policies/bank/host-paths?path=/srv", "mount /srv"),
    Scenario("policy rm-signer a --stack spare", "DELETE policies/spare/signers/a", "signer a"),
]
WITHOUT_ROUTE = {
    "context rm": "tests/cli/test_losses.py::test_a_context_is_removed_only_with_consent",
    "uninstall": "tests/features/machines/commands/test_uninstall.py::test_purging_data_needs_force",
}
"""The commands that change only the local host, with the test that covers each."""
NEVER_FINISHING = ("volume rm bank_unused", "volume prune", "volume promote", "volume import", "rm idle")
"""The commands that go on to wait for a node, which this cluster lacks."""


class Outcome(NamedTuple):
    losses: list[str]
    output: str
    has_failed: bool


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def prepared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[PopulatedCluster]:
    async with a_populated_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        await add_things_to_lose(cluster)
        yield cluster


async def add_things_to_lose(cluster: PopulatedCluster) -> None:
    generated = {"value": "YWFh" * 21 + "YQ==", "is_generated": True}
    requests = {
        "PATCH stacks/keyed/env": {"generate": ["KEY"]},
        "PUT stacks/keyed": {"compose": "services: {web: {image: example.invalid/web, scale: 0}}"},
        "PUT stacks/idle": {"compose": "services: {web: {image: example.invalid/web, scale: 0}}"},
        "PUT stacks/unborn/git": {"options": {"url": "https://git.invalid/unborn.git"}, "checks_access": False},
        "POST secrets/random": generated,
        "POST configs/random": generated,
        "POST stacks/updated/clones": {"name": "bank-pr-1"},
        "PUT recipients": {"recipients": [RECIPIENT]},
    }
    for line, body in requests.items():
        await cluster.send(line, body)
    state = cluster.state
    for stack in ("idle", "bank-copy", "bank-pr-1"):
        fields = {"name": f"{stack}_data", "id": stack, "stack": stack}
        await cluster.store(state.volumes["bank_unused"].value.model_copy(update=fields))
    await cluster.store(
        state.clones["bank-pr-1"].value.model_copy(update={"preview_of": "bank"}),
        state.nodes["node4"].value.model_copy(update={"id": "dead", "name": "dead", "drain": None}),
        state.identities["node4"].value.model_copy(update={"node": "dead", "name": "dead"}),
    )

    await add_stack_with_history(cluster)

    async def answer(*_arguments: object) -> None:
        return None

    async def estimate(*_arguments: object) -> SnapshotCost:
        return SnapshotCost(size_bytes=2**20, copy_bytes=0, room_bytes=0, has_room=True, duration_s=0)

    # No node runs that could serve these calls.
    node = SimpleNamespace(
        delete_snapshot=answer, is_empty=answer, count_unlogged_tables=answer, estimate_snapshot=estimate
    )
    cluster.api.agent.services[VolumeCalls] = node


async def add_stack_with_history(cluster: PopulatedCluster) -> None:
    """Add the stack `timed`, whose volume has one point in time, and `staged` with the same files."""
    compose = "services: {db: {image: example.invalid/db, scale: 0, volumes: ['data:/data']}}\nvolumes: {data: }"
    await cluster.send("PUT stacks/timed", {"compose": compose})
    volume = Volume(name="timed_data", id="timed", stack="timed", node=NODE, created_at=0, is_provisioned=True)
    await cluster.store(volume.model_copy(update={"volume_class": VolumeClass.BTRFS}))
    await cluster.send("PUT stacks/staged", {"compose": compose})
    await cluster.store(volume.model_copy(update={"name": "staged_data", "id": "staged", "stack": "staged"}))
    membership = cluster.api.agent.membership
    observed = membership.observed().nodes[NODE]
    report = CopyReport(role=CopyRole.PRIMARY, epoch=1, has_data=True, points=(POINT_AT,))
    membership._store_node(replace(observed, volumes={**observed.volumes, volume.id: report}))


def read_store(cluster: PopulatedCluster) -> dict[str, bytes]:
    return {entry.key: entry.value for entry in cluster.api.agent.consensus.store.scan("")}


async def reset_store(cluster: PopulatedCluster, saved: dict[str, bytes]) -> None:
    present = read_store(cluster)
    operations = [Delete(key) for key in present.keys() - saved.keys()]
    operations += [Put(key, value) for key, value in saved.items() if present.get(key) != value]
    if operations:
        assert (await cluster.api.agent.consensus.submit(Transaction((), tuple(operations)))).succeeded


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(prepared: PopulatedCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[PopulatedCluster]:
    monkeypatch.chdir(prepared.files)
    monkeypatch.setenv("SWARMLET_ADDR", str(prepared.api.address))
    monkeypatch.setenv("SWARMLET_TOKEN", TOKEN)
    saved = read_store(prepared)
    yield prepared
    prepared.api.agent.services[TaskRpc].files = {}  # type: ignore[attr-defined]
    await reset_store(prepared, saved)


class Screen(StringIO):
    """A stream that is a terminal or not."""

    def __init__(self, typed: str = "", *, is_terminal: bool) -> None:
        super().__init__(typed)
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal


def run_command(command: str, typed: str | None = None) -> Outcome:
    """Run a command, on a terminal if something is typed."""
    screen = Screen(is_terminal=typed is not None)
    has_failed = False
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(screen), redirect_stderr(screen):
        patch.setattr(sys, "stdin", Screen(typed or "", is_terminal=typed is not None))
        patch.setitem(os.environ, "TERM", "dumb")
        try:
            app(shlex.split(command))
        except SwarmletError as error:
            print_error(error)
            has_failed = True
        except OSError as error:
            screen.write(str(error))
            has_failed = True
        except SystemExit as ending:
            has_failed = bool(ending.code)
    output = screen.getvalue()
    return Outcome(re.findall(r"^loss.*", output, re.MULTILINE), output, has_failed)


async def run(command: str, typed: str | None = None) -> Outcome:
    return await asyncio.to_thread(run_command, command, typed)


async def run_to_end(cluster: PopulatedCluster, command: str, typed: str | None = None) -> Outcome:
    """Run a command, and fail the volume operations that it starts, since no node would ever carry them out."""
    earlier = set(cluster.state.volume_operations)
    running = asyncio.create_task(run(command, typed))
    while not running.done():
        await asyncio.wait([running], timeout=0.02)
        for id_, stored in list(cluster.state.volume_operations.items()):
            if id_ not in earlier and not stored.value.is_finished:
                await cluster.store(stored.value.model_copy(update={"step": OperationStep.FAILED}))
    return running.result()


async def send(cluster: PopulatedCluster, scenario: Scenario, prefix: str, *, force: bool) -> tuple[int, list[str]]:
    """Send a scenario's request, and return the status and the losses as the CLI would print them."""
    line = scenario.request.format_map(vars(cluster)).replace(" ", f" {prefix}")
    if force:
        line += "&force=1" if "?" in line else "?force=1"
    status, text = await cluster.api.ask(TOKEN, line, json=scenario.body)
    reply: dict[str, Any] = json.loads(text)
    assert "lost" in reply, text
    return status, list(format_losses(map(Loss.model_validate, reply["lost"])))


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.command)
async def test_every_interface_shows_the_same_losses(cluster: PopulatedCluster, scenario: Scenario) -> None:
    command = scenario.command.format(join_token=cluster.join_token, point_at=POINT_AT)
    force = scenario.needs_force
    if scenario.has_own_files:
        files = ContainerFiles(count=1, size_bytes=32, examples=["/app/secret.key"])
        cluster.api.agent.services[TaskRpc].files = dict.fromkeys(cluster.state.services, files)  # type: ignore[attr-defined]
    before = read_store(cluster)
    status, losses = await send(cluster, scenario, "/v1/dry-run/", force=force)
    assert status == 200 and re.search(scenario.loses, "\n".join(losses)), losses
    assert any("ONLY COPY" in line for line in losses) == force

    # The agent itself keeps an only copy, and a dry run is refused like the real request.
    if force:
        for prefix in ("/v1/dry-run/", "/v1/"):
            assert await send(cluster, scenario, prefix, force=False) == (409, losses)
        for option in ("--dry-run", "--yes"):
            refused = await run(f"{command} {option}")
            assert refused.has_failed and refused.losses == losses and "--force" in refused.output, refused.output
        command += " --force"

    dry_run = await run(f"{command} --dry-run")
    declined = await run(command, typed="n\n")
    unasked = await run(command)
    assert dry_run.losses == losses and not dry_run.has_failed, dry_run.output
    assert declined.losses == losses and declined.has_failed, declined.output
    assert declined.output.index(losses[-1]) < declined.output.index("[y/N]")
    assert unasked.losses == losses and unasked.has_failed and "--yes" in unasked.output, unasked.output
    assert read_store(cluster) == before

    for options, typed in (("--yes", None), ("", "y\n")):
        done = await run_to_end(cluster, f"{command} {options}", typed)
        assert done.losses == losses, done.output
        assert not done.has_failed or command.startswith(NEVER_FINISHING), done.output
        assert read_store(cluster) != before or "--snapshot" in command  # a snapshot is only on its node
        await reset_store(cluster, before)
    assert await send(cluster, scenario, "/v1/", force=force) == (200, losses)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("service", ["bank.teller", "bank.crowded"], ids=["stop-first", "three replicas"])
@pytest.mark.parametrize(("options", "is_kept"), [("", True), ("--force --yes", False)])
async def test_a_rolling_restart_keeps_containers_with_files_if_that_adds_no_downtime(
    cluster: PopulatedCluster, service: ServiceId, options: str, is_kept: bool
) -> None:
    cluster.api.agent.services[TaskRpc].files = {service: ContainerFiles(count=1, examples=["/key"])}  # type: ignore[attr-defined]
    task = cluster.state.tasks_of(service)[0].value

    done = await run(f"restart --rolling {service} --detach {options}")

    restarted = cluster.state.services[service].value
    assert not done.has_failed and restarted.revision != task.revision, done.output
    assert (can_run_in_container(task, restarted), not done.losses) == (is_kept, is_kept)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("fields", "needs_force"),
    [({"can_be_saved": True}, False), ({"can_be_saved": True, "database": "/app/app.db"}, True), ({}, True)],
    ids=["saved", "a database", "not saved"],
)
async def test_removal_names_the_files_in_its_containers(cluster: PopulatedCluster, fields, needs_force) -> None:
    files = ContainerFiles(count=1, examples=["/app/app.db"], **fields)
    cluster.api.agent.services[TaskRpc].files = {"bank.teller": files}  # type: ignore[attr-defined]

    done = await run("rm bank --dry-run")

    assert "is removed, and loses 1 file outside volumes (0 B): /app/app.db." in done.output
    assert (done.has_failed, "task cp --replaced" not in done.output) == (needs_force, needs_force)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"can_be_saved": True}, "bank.teller: leaves /app/app.db behind"),
        ({"can_be_saved": True, "database": "/app/app.db"}, r"risk deletes-files:bank.teller .* only 30 days"),
        ({}, r"risk deletes-files:bank.teller .* DELETED"),
    ],
    ids=["saved", "a database", "not saved"],
)
async def test_a_deploy_names_the_files_that_it_leaves_behind(cluster: PopulatedCluster, fields, expected, tmp_path):
    files = ContainerFiles(count=1, examples=["/app/app.db"], **fields)
    cluster.api.agent.services[TaskRpc].files = {"bank.teller": files}
    (tmp_path / "compose.yaml").write_text("{services: {teller: {image: example.invalid/other}}}")

    done = await run(f"deploy bank --dry-run -f {tmp_path}/compose.yaml")

    assert re.search(expected, done.output), done.output
    assert ("deletes-files" in done.output) == expected.startswith("risk")


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("command", ["rm --yes", "stop", "restore --before 1 --yes", "rollback", "env set A=1"])
async def test_another_project_of_the_same_name_does_not_change_the_stack(
    cluster: PopulatedCluster, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "compose.yaml").write_text("{name: bank, services: {other: {image: other}}}")
    monkeypatch.chdir(tmp_path)
    before = read_store(cluster)

    done = await run(command)

    assert done.has_failed and "may belong to another project" in done.output
    assert read_store(cluster) == before


@pytest.mark.asyncio(loop_scope="module")
async def test_restore_takes_no_deployment_number_for_a_time(cluster: PopulatedCluster) -> None:
    done = await run("restore bank --at 5 --dry-run")

    assert done.has_failed and "--before 5" in done.output


def test_every_destructive_command_has_a_scenario() -> None:
    covered = {name for name in DESTROYING if any(f"{case.command} ".startswith(f"{name} ") for case in SCENARIOS)}

    assert covered | WITHOUT_ROUTE.keys() == DESTROYING <= having("--yes")
    for test in WITHOUT_ROUTE.values():
        file, _, function = test.partition("::")
        assert f"def {function}(" in (ROOT / file).read_text()


@pytest.mark.asyncio(loop_scope="module")
async def test_every_route_that_deletes_has_a_scenario_or_loses_nothing(cluster: PopulatedCluster) -> None:
    harmless = {
        "DELETE /v1/upgrade": "it only stops the upgrade",
        "DELETE /v1/reboot": "it only stops the reboots",
        "DELETE /v1/registry-logins/{registry}": "it undoes a login, whose password the user has",
        "DELETE /v1/services/{service}/one-offs/{name}": "it ends the caller's own command",
    }
    requests = [scenario.request.replace(" ", " /v1/").partition("?")[0] for scenario in SCENARIOS]
    undeclared = set()
    for routes in await cluster.api.app[ROUTE_LOADER].load_all():
        for endpoint in (route.endpoint for route in routes.items):
            pattern = PATH_PARAMETER.sub("[^/]+", endpoint.route)
            if endpoint.destroys:
                assert any(re.fullmatch(pattern, request) for request in requests), f"{endpoint.route} has no scenario"
            elif endpoint.method == "DELETE":
                undeclared.add(endpoint.route)

    assert undeclared == harmless.keys()


@pytest.mark.asyncio(loop_scope="module")
async def test_a_request_is_refused_if_it_would_lose_more_than_was_confirmed(cluster: PopulatedCluster) -> None:
    plan = await cluster.send("DELETE dry-run/stacks/shop", None)
    confirmed = fingerprint_losses(map(Loss.model_validate, plan["lost"]))
    await cluster.send("PATCH stacks/shop/env", {"generate": ["LATE"]})

    status, text = await cluster.api.ask(TOKEN, f"DELETE /v1/stacks/shop?force=1&confirmed={confirmed}")

    assert (status, json.loads(text)["type"]) == (409, "urn:swarmlet:losses-changed")
    assert "LATE" in text and "shop" in cluster.state.stacks


@pytest.mark.asyncio(loop_scope="module")
async def test_a_program_finds_the_losses_in_the_json_of_the_result_and_of_the_error(cluster: PopulatedCluster) -> None:
    outputs = [await run(f"rm keyed --detach -o json {options}") for options in ("--yes", "--force", "--yes --force")]

    refused, unconfirmed, done = (json.loads(outcome.output)["lost"] for outcome in outputs)

    assert refused == unconfirmed == done
    assert [(loss["kind"], loss["is_only_copy"]) for loss in done] == [("stack", False), ("variable", True)]


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    "command",
    [
        "env set --stack bank VAULT_CODE=other NEW=1",
        "env set --stack keyed --generate KEY",
        "secret rotate spare --file value",
        "machine drain node3 --detach",
        "cluster settings set alerts.disk_hours=6",
        f"cluster backup recipients {RECIPIENT}",
    ],
)
async def test_an_everyday_change_needs_no_option(cluster: PopulatedCluster, command: str) -> None:
    done = await run(command)

    assert not done.has_failed and done.losses == [], done.output


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("values", "is_only_copy"),
    [({"A": "1.2"}, False), ({"A": "0f" * 32}, True), ({"A": "x", "TEMPLATE_ORIGIN": "y"}, True)],
)
async def test_a_variable_of_unknown_origin_is_kept_if_it_can_have_been_generated(
    cluster: PopulatedCluster, values: dict[str, str], is_only_copy: bool
) -> None:
    await cluster.send("PATCH stacks/old/env", {"values": values})
    assert not (await run("env set --stack old A=2 --dry-run")).has_failed
    stored = cluster.state.tables[STACK_VARIABLES].objects["old"].value
    await cluster.store(stored.model_copy(update={"supplied": ()}))  # as version 2 has stored it

    assert (await run("env set --stack old A=2")).has_failed == is_only_copy


@pytest.mark.asyncio(loop_scope="module")
async def test_a_repository_password_is_forgotten_only_after_its_export(cluster: PopulatedCluster) -> None:
    await cluster.store(cluster.state.volumes["ledger"].value.model_copy(update={"options": VolumeOptions()}))

    status, text = await cluster.api.ask(TOKEN, "DELETE /v1/backup-repositories/default?force=1")
    assert status == 409 and "backup repository password default" in text
    assert (await run("backup repository rm default --dry-run")).has_failed

    assert not (await run("backup repository password default")).has_failed
    assert not (await run("backup repository rm default --yes")).has_failed


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("ssh", ["", "root@host.invalid"])
@pytest.mark.parametrize("option", ["--dry-run", "--yes"])
async def test_a_node_with_replaced_data_is_not_drained_and_removed(
    cluster: PopulatedCluster, ssh: str, option: str
) -> None:
    membership = cluster.api.agent.membership
    observed = membership.observed().nodes["node3"]
    replaced = SnapshotInfo(name="before-epoch-2", created_at=0, epoch=1)
    report = CopyReport(role=CopyRole.STALE, snapshots=(replaced,))
    membership._store_node(replace(observed, volumes={"ledger": report}))
    await cluster.store(cluster.state.nodes["node3"].value.model_copy(update={"ssh": ssh}))
    before = read_store(cluster)

    refused = await run(f"machine rm node3 {option}")
    membership._store_node(observed)

    assert refused.has_failed and "swarmlet machine drain node3" in refused.output, refused.output
    assert re.search("ONLY COPY.*ledger on node3: snapshot before-epoch-2", refused.output)
    assert read_store(cluster) == before


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("is_dead", [True, False])
async def test_no_drain_is_advised_for_a_dead_or_drained_node(cluster: PopulatedCluster, is_dead: bool) -> None:
    membership = cluster.api.agent.membership
    observed = membership.observed().nodes["node3"]
    report = CopyReport(role=CopyRole.STALE, snapshots=(SnapshotInfo(name="mine", created_at=0, epoch=1),))
    if not is_dead:
        await cluster.send("PUT nodes/node3/drain", {})
    liveness = Liveness.DEAD if is_dead else Liveness.ALIVE
    membership._store_node(replace(observed, liveness=liveness, volumes={"ledger": report}))

    refused = await run("machine rm node3 --dry-run")
    membership._store_node(observed)

    assert "'swarmlet machine rm --force node3'" in refused.output and "machine drain" not in refused.output


@pytest.mark.asyncio(loop_scope="module")
async def test_a_removal_that_leaves_one_voter_says_so(cluster: PopulatedCluster) -> None:
    assert "ONE voter" not in (await run("machine rm node3 --dry-run")).output
    await cluster.store(cluster.state.identities["node3"].value.model_copy(update={"role": NodeRole.VOTER}))

    assert "ONE voter" in (await run("machine rm node3 --dry-run")).output
    assert "ONE voter" not in (await run("machine rm node4 --force --dry-run")).output


@pytest.mark.asyncio(loop_scope="module")
async def test_a_drain_that_leaves_data_behind_lists_it(
    cluster: PopulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    membership = cluster.api.agent.membership
    observed = membership.observed().nodes["node3"]
    report = CopyReport(role=CopyRole.STALE, snapshots=(SnapshotInfo(name="mine", created_at=0, epoch=1),))
    loop = asyncio.get_running_loop()

    async def take_snapshot() -> None:
        membership._store_node(replace(observed, volumes={"ledger": report}))

    def drain(*_arguments: object, **_options: object) -> None:
        asyncio.run_coroutine_threadsafe(take_snapshot(), loop).result()

    monkeypatch.setattr(removal, "wait_until_drained", drain)  # there is no agent to drain
    monkeypatch.setattr(removal, "CLEANUP_WAIT_S", 0.01)

    refused = await run("machine rm node3 --yes")
    membership._store_node(observed)

    assert re.search("ONLY COPY.*ledger on node3: snapshot mine", refused.output), refused.output
    assert cluster.state.nodes["node3"].value.drain is None


@pytest.mark.asyncio(loop_scope="module")
async def test_a_snapshot_with_unlogged_rows_is_restored_only_by_force(
    cluster: PopulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def count_one(*_arguments: object) -> int:
        return 1

    monkeypatch.setattr(cluster.api.agent.get(VolumeCalls), "count_unlogged_tables", count_one)

    refused = await run("restore --volume ledger --from monday --detach --yes")

    assert refused.has_failed and re.search("ONLY COPY.*rows in unlogged tables", refused.output), refused.output


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("holders", "is_kept"), [(["node3"], True), (["node3", "gone"], True), (["node3", "node2"], False)]
)
async def test_a_node_with_the_only_copy_of_a_backup_is_kept(
    cluster: PopulatedCluster, holders: list[str], is_kept: bool
) -> None:
    record = cluster.state.tables[VOLUME_BACKUPS].objects["ledger"].value
    backup = record.backups[0].model_copy(update={"copies": dict.fromkeys(holders, BACKUP)})
    await cluster.store(record.model_copy(update={"backups": (backup,)}))

    outcome = await run("machine rm node3 --yes")

    assert ("node3" in cluster.state.nodes) == is_kept
    assert ("backups of ledger that only node3 has" in outcome.output) == is_kept


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("is_drained", "host_id", "uninstalls"), [(True, "node3", True), (True, "other", False), (False, "node3", False)]
)
async def test_force_uninstalls_only_the_host_of_a_drained_node(
    cluster: PopulatedCluster, monkeypatch: pytest.MonkeyPatch, is_drained: bool, host_id: str, uninstalls: bool
) -> None:
    uninstalled = list[str]()
    # There is no host to log in to.
    monkeypatch.setattr(Logins, "open", lambda _logins, destinations: destinations)
    monkeypatch.setattr(steps, "inspect_host", lambda _host: SimpleNamespace(node_id=host_id))
    monkeypatch.setattr(steps, "uninstall", uninstalled.append)
    await cluster.store(cluster.state.nodes["node3"].value.model_copy(update={"ssh": "root@host.invalid"}))
    if is_drained:
        await cluster.send("PUT nodes/node3/drain", {})

    outcome = await run("machine rm node3 --force --yes")

    assert "node3" not in cluster.state.nodes
    assert uninstalled == (["root@host.invalid"] if uninstalls else [])
    assert outcome.has_failed == ("still installed" in outcome.output) == (host_id == "other"), outcome.output


@pytest.mark.asyncio(loop_scope="module")
async def test_the_cluster_is_not_saved_without_a_recipient(cluster: PopulatedCluster) -> None:
    await cluster.send("PUT recipients", {"recipients": []})

    refused = await run("cluster backup save state.backup")

    assert refused.has_failed and "age-keygen" in refused.output
    assert not list(cluster.files.glob("*state.backup*"))


@pytest.mark.asyncio(loop_scope="module")
async def test_only_the_last_usable_backup_is_an_only_copy(cluster: PopulatedCluster) -> None:
    record = cluster.state.tables[VOLUME_BACKUPS].objects["ledger"].value
    later = record.backups[0].model_copy(update={"id": "0000000f", "set_id": "0000000f"})
    doubtful = later.model_copy(update={"warning": "the database did not save"})

    outcomes = []
    for successor, missing in ((later, ()), (doubtful, ()), (later, (later.id,))):
        await cluster.store(record.model_copy(update={"backups": (*record.backups, successor), "missing": missing}))
        outcomes.append(await run(f"backup rm bank {BACKUP} --dry-run"))

    assert [outcome.has_failed for outcome in outcomes] == [False, True, True]


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("volume import bank_new absent.tar", "absent.tar"),
        ("volume export ledger ledger.tar --snapshot sunday", "snapshot.*sunday"),
        ("cluster join-token rm 000000", "not found"),
        ("machine rm node1", "only through node1"),
        ("cluster restore old.backup --config value/node.toml --set name=a", "value is not a writable directory"),
    ],
)
async def test_a_dry_run_is_refused_like_the_real_command(cluster: PopulatedCluster, command: str, cause: str) -> None:
    dry_run = await run(f"{command} --dry-run")
    real = await run(command)

    assert dry_run.has_failed and re.search(cause, dry_run.output), dry_run.output
    assert real.has_failed and re.search(cause, real.output), real.output


def test_a_context_is_removed_only_with_consent() -> None:
    assert not run_command("context create old unix:///nowhere.sock").has_failed

    unasked = run_command("context rm old")
    declined = run_command("context rm old", typed="n\n")
    done = run_command("context rm old --yes")

    assert (unasked.has_failed, declined.has_failed, done.has_failed) == (True, True, False)
    assert unasked.losses == declined.losses == done.losses != []
