"""The program that runs in the jail of one volume."""

import os
import sys
from collections.abc import Iterable
from pathlib import Path

from msgspec import json

from swarmlet.features.rehearsals.core.parts import split_profile
from swarmlet.features.rehearsals.disk.messages import FindCopies, FindServers, ReadVolume, Request, WatchSqlite
from swarmlet.features.rehearsals.disk.server_files import find_data_directories
from swarmlet.features.rehearsals.disk.sqlite_locks import watch_sqlite
from swarmlet.features.rehearsals.disk.volume import find_copies, profile_directory
from swarmlet.features.volumes.storage.helper.jail import DATA


def _answer(root: Path, request: Request) -> Iterable[object]:
    match request:
        case FindCopies():
            return split_profile(find_copies(root, request))
        case FindServers():
            return [find_data_directories(root)]
        case ReadVolume():
            return split_profile(profile_directory(root, request))
        case WatchSqlite():
            return watch_sqlite(root, request.paths)


def _main() -> None:
    request = json.decode(sys.stdin.buffer.read(), type=Request)
    try:
        for message in _answer(Path(DATA), request):
            sys.stdout.buffer.write(json.encode(message) + b"\n")
            sys.stdout.buffer.flush()
    except OSError as error:
        sys.exit(os.strerror(error.errno or 0))
    except Exception as error:  # noqa: BLE001 - its message may quote data
        sys.exit(type(error).__name__)


if __name__ == "__main__":
    _main()
