"""After losing the whole cluster, a backup's secrets can be restored with a recipient's age key and no other."""

import json
import shutil
from pathlib import Path

import pyrage
import pytest

from lab.cluster import cluster, eventually
from swarmlet.cluster.recovery.backup_decryption import BackupSummary, verify_backup
from swarmlet.cluster.recovery.backup_file import BadBackup
from swarmlet.migrations.saved_states import load_saved_state

pytestmark = pytest.mark.cluster


def an_age_key(file: Path) -> str:
    identity = pyrage.x25519.Identity.generate()
    file.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return str(identity.to_public())


def verify(file: Path, key_file: Path) -> BackupSummary:
    return verify_backup(load_saved_state(file, key_file).backup, key_file)


def test_t6_11_only_a_current_recipient_can_decrypt_and_restore_a_backup(tmp_path: Path) -> None:
    ada, former, backup = tmp_path / "ada", tmp_path / "former", tmp_path / "backup"
    with cluster(2, "process", workers=1) as two:
        two.start()
        voter, worker = two.agents
        voter.request("PUT", "/v1/recipients", {"recipients": [an_age_key(former)]})
        voter.cli("secret", "create", "db", "--stack", "shop", "--command", "echo hush")
        (known,) = voter.get("/v1/objects/data_keys")["items"]
        voter.cli("cluster", "backup", "recipients", an_age_key(ada), "--yes")
        eventually("all is sealed anew", lambda: known["key"] not in str(voter.get("/v1/objects/data_keys")), 60)
        voter.cli("cluster", "backup", "save", str(backup))
        assert not worker.get("/v1/secrets")["items"][0]["versions"][0]["is_lost"]

        assert "\ndecrypted: 1 value" in voter.cli("cluster", "backup", "verify", str(backup), "-i", str(ada)).stdout
        assert verify(backup, voter.data_directory / "node.key").values == 1
        for key in (former, worker.data_directory / "node.key"):
            with pytest.raises(BadBackup, match="can't decrypt any"):
                verify(backup, key)
        former.write_text(an_age_key(former))
        assert (
            "has a public key"
            in voter.cli("cluster", "backup", "verify", str(backup), "-i", str(former), check=False).stderr
        )

        for agent in two.agents:
            agent.lose_host()
        shutil.rmtree(voter.data_directory)
        restore = (
            "cluster",
            "restore",
            str(backup),
            "-c",
            str(voter.release.configs / "node1.toml"),
            *voter.settings([]),
        )
        assert "give --identity" in voter.cli(*restore, check=False).stderr
        assert "give --identity" in voter.cli(*restore, "--dry-run", check=False).stderr
        assert "would hold" in voter.cli(*restore, "-i", str(ada), "--dry-run").stdout
        assert not voter.data_directory.exists()
        assert "issue them again" in voter.cli(*restore, "--identity", str(ada)).stderr
        assert "state already" in voter.cli(*restore, "-i", str(ada), "--dry-run", check=False).stderr
        voter.start([])

        eventually("it leads", lambda: voter.get("/v1/status")["leader"], 60)
        assert voter.cli("secret", "reveal", "db").stdout == "hush"


@pytest.mark.full
def test_backup_can_be_restored_without_a_key_and_its_secrets_set_again(tmp_path: Path) -> None:
    service = {"image": "swarmlet-demo:latest", "command": ["counter"], "secrets": ["db"], "configs": ["own"]}
    service["environment"] = ["WORD=kept"]
    stack = {"services": {"web": service}, "secrets": {"db": {"external": True}}, "configs": {"own": {"content": "a"}}}
    with cluster(1, "process") as one:
        one.start()
        (voter,) = one.agents
        voter.request("POST", "/v1/secrets/db", {"value": "AAAA", "stacks": ["shop"]})
        one.deploy("shop", json.dumps(stack))
        one.wait_converged("shop", 60)
        voter.add_backup_recipient()
        voter.cli("cluster", "backup", "save", str(tmp_path / "backup"))
        voter.lose_host()
        shutil.rmtree(voter.data_directory)

        config = ("-c", str(voter.release.configs / "node1.toml"), *voter.settings([]))
        voter.cli("cluster", "restore", str(tmp_path / "backup"), *config, "--without-secrets")
        voter.start([])

        eventually("it names what is lost", lambda: "secret db is encrypted" in str(voter.get("/v1/status")), 60)
        assert "lost: set it again with 'swarmlet secret rotate db'" in voter.cli("secret", "ls").stdout
        assert "lost: deploy shop again" in voter.cli("secret", "ls", "--config").stdout
        assert voter.get("/v1/services/shop.web/config")["fields"]["environment.WORD"] == "(encrypted)"
        eventually("its task waits", lambda: "its encryption key is unavailable" in str(one.tasks("shop.web")), 60)
        voter.request("POST", "/v1/secrets/db/rotate", {"value": "AAAA"})
        one.deploy("shop", json.dumps(stack))
        one.wait_converged("shop", 60)
        eventually("nothing is lost", lambda: "is encrypted with" not in str(voter.get("/v1/status")), 60)
        assert "lost" not in voter.cli("secret", "ls").stdout
        assert voter.request("POST", "/v1/join-tokens", {})["token"]
        voter.cli("cluster", "backup", "save", str(tmp_path / "later"))
        assert verify(tmp_path / "later", voter.data_directory / "node.key").values >= 2
