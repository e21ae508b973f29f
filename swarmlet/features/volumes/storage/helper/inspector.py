"""Running one of swarmlet's modules on the files of a tree, for features that parse their content.

The caller chooses the module, which gains it nothing: the program can only read files that the caller can export.
"""

import os
import re
import resource
import sys
from pathlib import Path

from swarmlet.features.volumes.storage.helper import Refused
from swarmlet.features.volumes.storage.helper.jail import CAP_DAC_OVERRIDE, SANDBOX_MEMORY_BYTES, enter_jail
from swarmlet.features.volumes.storage.helper.sandbox import PACKAGE

NICENESS = 19
"""The kernel derives the I/O priority from it too."""


def run_inspector(data: Path, module: str) -> None:
    """Replace this process with a Python module in a read-only jail, at the lowest priority."""
    if not re.fullmatch(r"swarmlet(\.\w+)+", module):
        raise Refused(f"{module!r} is not one of swarmlet's modules")
    Path("/proc/self/oom_score_adj").write_text("1000")
    os.nice(NICENESS)
    resource.setrlimit(resource.RLIMIT_DATA, (SANDBOX_MEMORY_BYTES, SANDBOX_MEMORY_BYTES))
    python_paths = (sys.prefix, sys.base_prefix, str(PACKAGE))
    enter_jail(data, is_writable=False, capabilities=[CAP_DAC_OVERRIDE], programs=python_paths)
    # The fixed seed makes `hash` return the same in every run.
    environment = {"PYTHONPATH": str(PACKAGE.parent), "PYTHONUTF8": "1", "PYTHONHASHSEED": "0"}
    # Only a new program gives up the helper's capabilities.
    os.execve(sys.executable, (sys.executable, "-P", "-m", module), environment)
