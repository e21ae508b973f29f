"""Every command's `--dry-run` reaches its plan and changes nothing. A new command needs a line in `SCENARIOS`."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from typer.testing import CliRunner

from lab.cluster import ROOT
from lab.openid import CLIENT_ID
from swarmlet.main.cli import app
from tests.api.api_builders import TOKEN
from tests.api.populated_cluster import BACKUP, FAILING_TASK, PopulatedCluster, a_populated_cluster
from tests.cli.test_tree import having
from tests.cluster.recovery.test_of_a_node import a_backup

SCENARIOS = {
    "deploy": "bank -f compose.yaml",
    "template install": "compose new --from .",
    "approve": "bank 2 --accept-risk detaches-data:ledger",
    "cancel": "bank 2",
    "rollback": "updated --to 1",
    "restore": "--volume ledger --from monday",
    "rm": "bank",
    "env set": "--stack bank RATE=2 --generate KEY",
    "env unset": "--stack bank VAULT_CODE",
    "stop": "bank",
    "start": "bank.stopped",
    "restart": "bank.teller",
    "preview create": "updated copy",
    "git connect": "new https://git.invalid/new.git --force",
    "git disconnect": "bank",
    "git pause": "bank",
    "git resume": "bank",
    "git approve": f"bank {'a' * 40}",
    "kubernetes unlock": "closed",
    "scale": "bank.rolling 2",
    "service pause": "bank.rolling",
    "service resume": "paused.web",
    "job run": "bank.interest",
    "job cancel": "bank.interest",
    "image tag": "bank/teller:1 bank/teller:2",
    "image rm": "bank/teller:1",
    "image prune": "--older-than 0",
    "image build": "shop -f build.yaml",
    "image login": "127.0.0.1:2 --username ada --password-stdin",
    "image logout": "127.0.0.1:1",
    "volume create": "bank_new",
    "volume rm": "bank_unused --force",
    "volume prune": "bank --force",
    "volume import": "bank_new old.tar",
    "volume export": "ledger ledger.tar",
    "volume move": "ledger node2",
    "volume snapshot": "ledger",
    "volume promote": "bank_copied node2 --force",
    "volume cancel": "bank_busy",
    "backup run": "bank",
    "backup test": "bank",
    "backup rm": f"bank {BACKUP} --force",
    "backup repository set": "new /new",
    "backup repository take-over": "foreign",
    "backup repository rm": "foreign",
    "secret create": "new --stack bank --file value",
    "secret rotate": "spare --file value",
    "secret allow": "spare --stack shop",
    "secret rm": "spare",
    "machine init": "new --provider provider.yaml",
    "machine add": "new --provider provider.yaml",
    "machine rm": "node3",
    "machine cloud-init": "--release new.tar",
    "machine pool set": "new --file pool.yaml --release new.tar",
    "machine pool rm": "workers",
    "machine cordon": "node2",
    "machine uncordon": "node4",
    "machine drain": "node2",
    "machine label": "node2 disk=ssd",
    "machine taint": "node2 gpu:no-schedule",
    "machine promote": "node3",
    "machine demote": "node2",
    "network cert import": "shop.example --cert chain.pem --key key.pem",
    "network cert renew": "bank.example",
    "network cert rm": "shop.example",
    "alert receiver set": "new webhook https://127.0.0.1:1/",
    "alert receiver rm": "ops",
    "alert silence add": "bank",
    "alert silence rm": "quiet",
    "cluster voters": "--set node1",
    "cluster rebalance": "",
    "cluster restore": "old.backup --config node.toml --set name=a --set address=127.0.0.9 --set data_dir={files}/a",
    "cluster settings set": "alerts.disk_hours=6",
    "cluster settings unset": "alerts.disk_hours",
    "cluster backup recipients": "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
    "cluster join-token create": "",
    "cluster join-token rm": "{join_token}",
    "cluster ca rotate": "",
    "cluster upgrade": "--release new.tar",
    "machine reboot": "node1",
    "auth token": "new --role admin",
    "auth certificate": "new --role admin --csr request.pem",
    "auth rm": "viewer",
    "auth oidc set": f"{{issuer}} --client-id {CLIENT_ID} --ca-file ca.pem --username-claim sub",
    "auth oidc unset": "",
    "auth oidc map": "new groups=ops --role viewer",
    "auth oidc unmap": "a",
    "policy set": "--level restricted",
    "policy allow": "shop devices --owner ada --for 1h",
    "policy revoke": "bank devices",
    "policy add-signer": "new --key public.pem",
    "policy rm-signer": "a --stack spare",
}
"""The arguments with which each command would change something. `machine init`, `add` and `rm` take the paths
that need no SSH; tests/system/test_provisioning.py has the dry run that logs in to hosts."""
VARIANTS = [
    ("restart", "--rolling bank.teller"),
    ("restart", FAILING_TASK),
    ("machine rm", "--force node3"),
    ("policy allow", "bank /opt"),
    ("policy revoke", "bank /srv"),
    *((name, f"--config {arguments}") for name, arguments in SCENARIOS.items() if name.startswith("secret ")),
]
"""Arguments with which a command makes another kind of change."""
EXEMPTIONS = {
    "adopt": (
        "it needs root and Docker",
        "tests/system/test_adoption.py::test_obstacles_are_found_before_the_stop",
    ),
    "machine restore": (
        "it logs in to hosts, and then ends where `machine init` does",
        "tests/system/test_provisioning.py::test_dry_run_shows_the_plan_and_changes_nothing",
    ),
    "kubernetes migrate": (
        "it needs a Kubernetes cluster",
        "tests/system/test_migration.py::test_preflight_errors_change_nothing",
    ),
    "uninstall": (
        "it needs root and an installed host",
        "tests/system/test_installation.py::test_uninstall_needs_confirmation",
    ),
}
"""The reason, and the test that covers the dry run instead."""
PLAN = r"dry run: |services: .*; tasks: "
OTHER_PLANS = {"cluster upgrade": "node1 .*: old -> ", "cluster rebalance": "bank.crowded +node1 +node2"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[PopulatedCluster]:
    async with a_populated_cluster(tmp_path_factory.mktemp("cluster")) as populated:
        a_backup(populated.files / "old.backup")
        yield populated


def list_files(cluster: PopulatedCluster) -> set[Path]:
    """Return the user's files and the blobs in the image store."""
    blobs = set(cluster.files.parent.glob("data/image-store/blobs/**/*"))
    assert blobs
    return {*cluster.files.rglob("*"), *blobs}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(("name", "arguments"), [*SCENARIOS.items(), *VARIANTS])
async def test_dry_run_prints_a_plan_and_changes_nothing(
    cluster: PopulatedCluster, name: str, arguments: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(cluster.files)
    command = f"{name} {arguments.format_map(vars(cluster))} --dry-run"
    environment = {"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN}
    store, files = cluster.dump(), list_files(cluster)

    result = await asyncio.to_thread(CliRunner().invoke, app, command, input="password", env=environment)

    assert cluster.dump() == store
    assert list_files(cluster) == files
    assert result.exit_code == 0, (result.exception, result.output)
    assert re.search(OTHER_PLANS.get(name, PLAN), result.output), result.output


@pytest.mark.asyncio(loop_scope="module")
async def test_a_lost_node_with_data_is_removed_only_by_force(cluster: PopulatedCluster) -> None:
    environment = {"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN}
    store = cluster.dump()

    result = await asyncio.to_thread(CliRunner().invoke, app, "machine rm node4 --yes", env=environment)

    assert "loses volume bank_copied on node4" in str(result.exception.losses) and "--force" in str(result.exception)
    assert cluster.dump() == store


@pytest.mark.asyncio(loop_scope="module")
async def test_pruning_in_a_project_leaves_the_volumes_of_other_stacks(
    cluster: PopulatedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "compose.yaml").write_text("{name: gone, services: {app: {image: app}}}")
    monkeypatch.chdir(tmp_path)
    runner = CliRunner(env={"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN})

    own = await asyncio.to_thread(runner.invoke, app, "volume prune --dry-run")
    everything = await asyncio.to_thread(runner.invoke, app, "volume prune --all-stacks --force --dry-run")

    monkeypatch.setenv("COMPOSE_FILE", "missing.yaml")
    invalid = await asyncio.to_thread(runner.invoke, app, "volume prune --dry-run")

    assert invalid.exit_code == 2
    assert "0 unused volumes" in own.stdout
    assert "volume bank_unused: is DELETED" in everything.stdout


def test_scenarios_and_exemptions_name_commands_and_tests_that_exist() -> None:
    assert {*SCENARIOS, *EXEMPTIONS} == having("--dry-run"), "give each such command its arguments in SCENARIOS"
    for _, test in EXEMPTIONS.values():
        file, _, function = test.partition("::")
        assert f"def {function}(" in (ROOT / file).read_text()


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("rm ''", "name is empty"),
        ("git disconnect ''", "name is empty"),
        ("env unset --stack '' VAULT_CODE", "name is empty"),
        ("volume prune '' --yes", "name is empty"),
        (f"restart --rolling {FAILING_TASK}", "not a task"),
        ("policy revoke bank.teller /srv", "whole stack"),
    ],
)
async def test_a_wrong_target_is_not_replaced_by_another(
    cluster: PopulatedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, message: str
) -> None:
    (tmp_path / "compose.yaml").write_text("{name: bank, services: {app: {image: app}}}")
    monkeypatch.chdir(tmp_path)
    runner = CliRunner(env={"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN})
    store = cluster.dump()

    result = await asyncio.to_thread(runner.invoke, app, command)

    assert result.exit_code == 2 and message in result.stderr, result.output
    assert cluster.dump() == store
