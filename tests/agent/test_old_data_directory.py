"""An agent refuses a data directory in a discontinued format."""

import json
import subprocess
from pathlib import Path

from lab.release import PRESENT


def snapshot(directory: Path) -> dict[Path, tuple[int, int, bytes]]:
    return {
        path: (path.stat().st_mode, path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


def test_an_old_data_directory_is_refused_with_place_cause_and_fix_and_left_unchanged(tmp_path: Path) -> None:
    data, config = tmp_path / "data", tmp_path / "node.toml"
    data.mkdir()
    identity = {"format": 1, "node_id": "00000000000000aa", "name": "node1", "cluster": "swarmlet"}
    (data / "identity.json").write_text(json.dumps(identity))
    (data / "raft.db").write_bytes(b"an old log")
    config.write_text(
        f'name = "node1"\naddress = "127.0.0.1:18421"\ndata_dir = "{data}"\nbootstrap = true\n'
        '[api]\nlisten = "127.0.0.1:18420"\n'
    )
    before = snapshot(tmp_path)

    refused = subprocess.run(
        [PRESENT.program, "agent", "--config", config], capture_output=True, text=True, timeout=120, check=False
    )

    (message,) = refused.stderr.splitlines()
    assert refused.returncode != 0
    assert f"data directory {data} was written by an older version of swarmlet (format 1;" in message
    assert "move the directory away, create a new cluster with `swarmlet init`" in message
    assert snapshot(tmp_path) == before
