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
    "approve": "bank 2 --accept-risk detaches-data:ledger",
    "cancel": "bank 2",
    "rollback": "updated --to 1",
    "restore": "--volume ledger --from monday",
    "stack rm": "bank",
    "stack env set": "bank RATE=2 --generate KEY",
    "stack env unset": "bank VAULT_CODE",
    "stack stop": "bank",
    "stack start": "bank.stopped",
    "stack restart": "bank.teller",
    "stack clone": "updated copy",
    "stack follow": "new https://git.invalid/new.git --force",
    "stack unfollow": "bank",
    "stack pause": "bank",
    "stack resume": "bank",
    "stack approve": f"bank {'a' * 40}",
    "stack unlock": "closed",
    "service scale": "bank.rolling 2",
    "service restart": "bank.teller",
    "service rollout pause": "bank.rolling",
    "service rollout resume": "paused.web",
    "task retry": FAILING_TASK,
    "job run": "bank.interest",
    "job cancel": "bank.interest",
    "image tag": "bank/teller:1 bank/teller:2",
    "image rm": "bank/teller:1",
    "image prune": "--older-than 0",
    "image build": "shop -f build.yaml",
    "image login": "127.0.0.1:2 --username ada --password-stdin",
    "image logout": "127.0.0.1:1",
    "volume create": "bank_new",
    "volume rm": "bank_unused",
    "volume prune": "bank",
    "volume import": "bank_new old.tar",
    "volume export": "ledger ledger.tar",
    "volume move": "ledger node2",
    "volume snapshot": "ledger",
    "volume promote": "bank_copied node2",
    "volume cancel": "bank_busy",
    "backup run": "bank",
    "backup test": "bank",
    "backup rm": f"bank {BACKUP}",
    "backup repository set": "new /new",
    "backup repository take-over": "foreign",
    "backup repository rm": "foreign",
    **{f"{kind} create": "new --stack bank --file value" for kind in ("secret", "config")},
    **{f"{kind} rotate": "spare --file value" for kind in ("secret", "config")},
    **{f"{kind} allow": "spare --stack shop" for kind in ("secret", "config")},
    **{f"{kind} rm": "spare" for kind in ("secret", "config")},
    "machine init": "new --provider provider.yaml",
    "machine add": "new --provider provider.yaml",
    "machine rm": "node3",
    "machine cloud-init": "--release new.tar",
    "machine pool set": "new --file pool.yaml --release new.tar",
    "machine pool rm": "workers",
    "node cordon": "node2",
    "node uncordon": "node4",
    "node drain": "node2",
    "node label": "node2 disk=ssd",
    "node taint": "node2 gpu:no-schedule",
    "node promote": "node3",
    "node demote": "node2",
    "node rm": "node3",
    "node forget": "node4",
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
    "policy allow-path": "bank /opt",
    "policy revoke-path": "bank /srv",
    "policy add-signer": "new --key public.pem",
    "policy rm-signer": "a --stack spare",
}
"""The arguments with which each command would change something. `machine init`, `add` and `rm` take the paths
that need no SSH; tests/system/test_provisioning.py has the dry run that logs in to hosts."""
EXEMPTIONS = {
    "machine restore": (
        "it logs in to hosts, and then ends where `machine init` does",
        "tests/system/test_provisioning.py::test_dry_run_shows_the_plan_and_changes_nothing",
    ),
    "stack migrate": (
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
@pytest.mark.parametrize("name", sorted(having("--dry-run") - EXEMPTIONS.keys()))
async def test_dry_run_prints_a_plan_and_changes_nothing(
    cluster: PopulatedCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(cluster.files)
    command = f"{name} {SCENARIOS[name].format_map(vars(cluster))} --dry-run"
    environment = {"SWARMLET_ADDR": str(cluster.api.address), "SWARMLET_TOKEN": TOKEN}
    store, files = cluster.dump(), list_files(cluster)

    result = await asyncio.to_thread(CliRunner().invoke, app, command, input="password", env=environment)

    assert cluster.dump() == store
    assert list_files(cluster) == files
    assert result.exit_code == 0, (result.exception, result.output)
    assert re.search(OTHER_PLANS.get(name, PLAN), result.output), result.output


def test_scenarios_and_exemptions_name_commands_and_tests_that_exist() -> None:
    assert {*SCENARIOS, *EXEMPTIONS} == having("--dry-run"), "give each such command its arguments in SCENARIOS"
    for _, test in EXEMPTIONS.values():
        file, _, function = test.partition("::")
        assert f"def {function}(" in (ROOT / file).read_text()
