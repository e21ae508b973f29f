"""The steps of a migration on one host. Each can be repeated, so a power cut only delays them.

`ORIGINALS` exists from before the first change until after the last. It marks the directory as unfinished, and has a
copy of the Raft log and of each file that is converted before the cluster has decided.
"""

import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import open_atomic_replacement, sync_directory
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.raft.storage.log_database import last_known_progress
from swarmlet.cluster.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.migrations import plan
from swarmlet.migrations.v1 import COMMIT, host
from swarmlet.migrations.v1 import config as old_config
from swarmlet.model.ids import Address
from swarmlet.node.config import Config, ConfigError
from swarmlet.node.config.loader import ConfigFile, parse_toml

ORIGINALS = "before-migration"

log = structlog.get_logger()


class MigrationRefused(SwarmletError):
    """A cluster uses features that this version lacks."""

    def __init__(self, obstacles: Sequence[str]) -> None:
        super().__init__(f"Nothing was changed, and version {COMMIT} can run as before. {' '.join(obstacles)}")


def is_pending(data_dir: Path) -> bool:
    """Return whether a data directory needs a migration, or the rest of one."""
    return strict_paths.exists(data_dir / ORIGINALS) or host.is_version_1(data_dir)


def load_config(path: Path, settings: Sequence[str] = ()) -> Config:
    """Read a configuration file, in memory converted if its data directory awaits a migration.

    Raises `ConfigError` or `MigrationRefused`.
    """
    source = ConfigFile.read(path, settings)
    parse_toml(source)  # the conversion has no limits of its own
    try:
        converted = Config.parse(ConfigFile(path, old_config.convert_config(source.text), source.settings))
    except (ConfigError, ValueError):
        return Config.parse(source)  # which gives the error's place in the file itself
    if not is_pending(converted.data_dir):
        return Config.parse(source)
    if obstacles := old_config.list_obstacles(source.text):
        raise MigrationRefused([f"{path}:", *obstacles])
    return converted


def check_log(config: Config) -> bool:
    """Return whether a node's log awaits the cluster's decision. Raises `MigrationRefused` if it has obstacles."""
    # Every agent imports this module, and few need these.
    from swarmlet.cluster.recovery.recover import load_store
    from swarmlet.migrations.v1 import state

    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        store = load_store(directory) if strict_paths.exists(directory.raft_log) else Store()
    is_undecided = state.is_version_1(store) and not plan.is_decided(store)
    if is_undecided and (obstacles := state.list_obstacles(store)):
        raise MigrationRefused(obstacles)
    return is_undecided


def has_snapshot_from(config: Config, index: int) -> bool:
    """Return whether a stopped node's log begins at an index or later."""
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        progress = last_known_progress(directory.raft_log)
    return progress is not None and progress.snapshot_index >= index


def begin(config: Config) -> None:
    """Save the originals, and convert the files that the agent's core needs to start."""
    text = _read_config_text(config)
    if old_config.convert_config(text) != text and not _can_replace_config(config):
        raise MigrationRefused([f"{config.file} has keys of that version, and cannot be written: make it writable."])

    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        originals = directory.path / ORIGINALS
        # The directory is of the old version again if that has run since an earlier attempt.
        if host.is_version_1(directory.path) or not strict_paths.exists(originals):
            originals.mkdir(mode=0o700, exist_ok=True)
            sync_directory(directory.path)
            prepared_files = [directory.path / name for name in host.PREPARED_FILES]
            for file in (*directory.path.glob(f"{directory.raft_log.name}*"), config.file, *prepared_files):
                _copy_file(file, originals / file.name)
        host.prepare(directory.path)


def abandon(config: Config) -> None:
    """Put the original files back for the old version. Its log needs nothing, since the cluster has not decided."""
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        for name in host.PREPARED_FILES:
            _copy_file(directory.path / ORIGINALS / name, directory.path / name)
        _delete_originals(directory.path)


def finish(config: Config, loopback_servers: Sequence[Address]) -> None:
    """Convert the other files, once this node's log begins with the converted state."""
    from swarmlet.migrations.v1.loopback_servers import allow_in_config

    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        directory.lock_out_earlier_releases()
        host.finish(config)
        text = _read_config_text(config)
        converted = allow_in_config(old_config.convert_config(text), loopback_servers)
        if converted != text and _can_replace_config(config):
            _replace_config(config.file.resolve(), converted)
        elif converted != text:
            # `begin` has refused a file that the agent could not read afterwards, and it is too late to refuse now.
            addresses = list(map(str, loopback_servers))
            log.error("config_not_writable", file=str(config.file), fix=f"set outbound.allow to {addresses}")
        _delete_originals(directory.path)


def _read_config_text(config: Config) -> str:
    return ConfigFile.read(config.file).text


def _can_replace_config(config: Config) -> bool:
    return os.access(config.file.resolve().parent, os.W_OK)


def _replace_config(path: Path, text: str) -> None:
    status = path.stat()
    with open_atomic_replacement(path, path.with_name(f".{path.name}.new")) as file:
        with suppress(PermissionError):  # an agent without root cannot give a file away
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
        os.fchmod(file.fileno(), status.st_mode)
        file.write(text.encode())


def _copy_file(source: Path, target: Path) -> None:
    """Copy a file durably, if it exists."""
    if strict_paths.exists(source):
        with source.open("rb") as original, open_atomic_replacement(target, target.with_name("copy.new")) as copy:
            shutil.copyfileobj(original, copy)


def _delete_originals(data_dir: Path) -> None:
    # The old log has texts in the clear that the present version encrypts, so it must not stay.
    shutil.rmtree(data_dir / ORIGINALS)
    sync_directory(data_dir)
