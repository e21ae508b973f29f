"""Releases that a lab agent can run: this checkout, or a patched copy of it that stands in for the next release."""

import inspect
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from swarmlet.compose.service import service as compose_service
from swarmlet.model.releases import versions
from swarmlet.model.spec import ServiceSpec

ROOT = Path(__file__).resolve().parents[2]
STARTER = """\
#!{python}
import os, sys
sys.path.insert(0, "{source}")
os.environ["PYTHONPATH"] = "{source}"  # for the agent's child processes
from swarmlet.main.cli import main
sys.exit(main())
"""


class Release(Struct, frozen=True):
    name: str
    program: Path
    configs: Path


PRESENT = Release("present", Path(sys.executable).with_name("swarmlet"), ROOT / "configs")


def write_starter(program: Path, source: Path) -> Path:
    """Write a `swarmlet` command that runs the package in the directory `source`, and return its path."""
    program.write_text(STARTER.format(python=sys.executable, source=source))
    program.chmod(0o755)
    return program


def under_another_version(version: str, directory: Path) -> Release:
    """Return a release with this checkout's code that reports another version."""
    source, program = directory / "source", directory / "swarmlet"
    shutil.copytree(ROOT / "swarmlet", source / "swarmlet", ignore=shutil.ignore_patterns("__pycache__", "frontend"))
    module = source / "swarmlet/__init__.py"
    module.write_text(f'{module.read_text()}\n__version__ = "{version}"\n')
    return Release(version, write_starter(program, source), ROOT / "configs")


def patch_release(directory: Path, original: Any, old: str, new: str) -> None:
    """Replace a text in the module that defines `original`, in a release that `under_another_version` has made."""
    copy = directory / "source" / Path(inspect.getfile(original)).resolve().relative_to(ROOT)
    text = copy.read_text()
    assert text.count(old) == 1, f"{copy} has changed: adapt this patch"
    copy.write_text(text.replace(old, new))


def at_next_level(directory: Path) -> Release:
    """Copy this checkout, and add one stored field at the next feature level.

    The field is `ServiceSpec.greeting`; it is set for services named `greeter`.
    """
    release = under_another_version("999.0", directory)
    patch = partial(patch_release, directory)

    level, table = versions.SUPPORTED_LEVEL + 1, "VERSIONED_FEATURES: Mapping[str, VersionedFeature] = {"
    patch(versions, f"\nSUPPORTED_LEVEL: Final = {versions.SUPPORTED_LEVEL}\n", f"\nSUPPORTED_LEVEL: Final = {level}\n")
    patch(versions, table, f'{table}"ServiceSpec.greeting": VersionedFeature({level}, "a greeting"),')
    patch(ServiceSpec, "class ServiceSpec(FrozenModel):\n", 'class ServiceSpec(FrozenModel):\n    greeting: str = ""\n')
    built = ".build_model(\n            ServiceSpec,"
    patch(compose_service, built, f'{built} greeting="hello" if name == "greeter" else "",')
    return release
