"""The program that prints the major version of the PostgreSQL files in a directory, in the jail of one volume.

It reads the directory's relative path from its standard input, and prints nothing if there is no database.
"""

import re
import sys
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet.features.volumes.storage.helper.jail import DATA

CONTENT_BYTES_MAX = 16


def _main() -> None:
    path = Path(DATA, sys.stdin.read(), "PG_VERSION")
    if not strict_paths.is_file(path):
        return
    with path.open("rb") as file:
        version = file.read(CONTENT_BYTES_MAX).strip()
    if not re.fullmatch(rb"[0-9]{1,3}(\.[0-9])?", version):
        sys.exit("its file PG_VERSION is damaged")
    sys.stdout.buffer.write(version)


if __name__ == "__main__":
    _main()
