"""Running a program without privileges and without the host's files, for input from a Git repository.

The caller chooses the whole command, which gains it nothing: the program can do less than the caller can.
"""

import os
import re
import shutil
import signal
import sys
from pathlib import Path

from swarmlet.features.volumes.storage.helper import NAME_PATTERN, Refused
from swarmlet.features.volumes.storage.helper.jail import DATA, enter_sandbox
from swarmlet.features.volumes.storage.helper.linux import PATH, find_program

PRIVATE = f"{DATA}/private"
"""The sandbox's home directory, which holds the files that the caller passes."""
PYTHON = "python"
PACKAGE = Path(__file__).parents[4]
"""The directory of the `swarmlet` package."""


def run_in_sandbox(directory: Path, command: list[str], environment: dict[str, str], files: dict[str, str]) -> None:
    """Replace this process with a system program or with `PYTHON`. `files` are created in `PRIVATE`."""
    if not all(re.fullmatch(NAME_PATTERN, name) for name in (command[0], *files)):
        raise Refused("the names of the program and its files may not be paths")
    program = sys.executable if command[0] == PYTHON else find_program(command[0])
    # Python also needs its own installation, this package and, if it is installed, the decryption tool `sops`.
    sops = shutil.which("sops")
    python_paths = [sys.prefix, sys.base_prefix, str(PACKAGE), *([sops] if sops else [])]
    enter_sandbox(directory, python_paths if command[0] == PYTHON else ())

    os.chdir(DATA)
    Path(PRIVATE).mkdir()
    for name, content in files.items():
        path = Path(PRIVATE, name)
        path.write_text(content)
        path.chmod(0o600)

    search_path = f"{PATH}:{Path(sops).parent}" if sops else PATH
    fixed_variables = {
        "PATH": search_path,
        "HOME": PRIVATE,
        "TMPDIR": DATA,
        "LANG": "C.UTF-8",
        "PYTHONPATH": str(PACKAGE.parent),
    }
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execve(program, (program, *command[1:]), environment | fixed_variables)
