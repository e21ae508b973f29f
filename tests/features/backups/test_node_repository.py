"""A repository on nodes starts anew beside the files that another password has left."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.calls import Action, FileCall, FileValue
from swarmlet.features.backups.keys import build_repository
from swarmlet.features.backups.node_repository import RepositoryServer
from swarmlet.model.backups import NODES_URL, RepositoryAccess
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.transaction import Transaction
from tests.features.backups.support import HOOK, A, cluster_with, record, start_run


async def test_each_password_has_its_own_files_and_none_are_deleted(tmp_path: Path) -> None:
    sim = cluster_with(HOOK)
    start_run(sim)  # which lets node `a` write
    path = f"volumes/shop/{record(sim).name}"
    ciphertext = Ciphertext(by=DataKeyId("key"), text="")
    vault: Any = SimpleNamespace(prepare_encryption=lambda _state: (Transaction((), ()), lambda _text: ciphertext))
    consensus: Any = SimpleNamespace(replica=sim)
    server = RepositoryServer(tmp_path, consensus)

    async def set_password(password: str) -> None:
        access = RepositoryAccess(url=NODES_URL, password=password)
        assert sim.commit(await build_repository(sim.state, vault, "default", access))

    async def call(action: Action, file: str = "config", content: bytes = b"", length: int = 0) -> FileValue:
        return (await server.serve(A, FileCall(action, "default", path, file, 0, length, content))).value

    for password in ("first", "second"):
        sim.commit(repositories_of(sim.state)["default"].build_update(state_saved_at=sim.now))
        await set_password(password)
        assert await call("stat") is None
        await call("create", "")
        await call("write", content=password.encode())
        await call("commit", length=len(password))

    assert repositories_of(sim.state)["default"].value.state_saved_at == 0
    assert await call("read", length=100) == b"second"
    await set_password("first")
    assert await call("read", length=100) == b"first"
    assert (tmp_path / "default" / path / "config").read_bytes() == b"first"
