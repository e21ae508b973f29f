"""The operating systems that releases are built for, and the packages that swarmlet needs from them."""

import re
from itertools import product
from typing import NamedTuple

from swarmlet.errors import SwarmletError, quote_for_message

ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
"""Debian's name for each supported architecture, and the name that `uname -m` prints."""
PACKAGES = (
    *("python3", "ca-certificates", "curl", "podman", "runc", "netavark", "aardvark-dns", "catatonit"),
    *("iproute2", "iptables", "nftables", "rsync", "btrfs-progs", "restic", "libnghttp2-14"),
    *("e2fsprogs", "git", "openssh-client"),
)
"""The packages that the installer requires. It also adds `busybox-static` if it can."""


class Target(NamedTuple):
    """A platform that wheels are built for, such as `Target("3.11", "amd64")`."""

    python: str
    architecture: str


class System(NamedTuple):
    """A release of a distribution. `id` and `version` are `ID` and `VERSION_ID` of os-release(5)."""

    id: str
    version: str
    python: str

    def __str__(self) -> str:
        return f"{self.id.capitalize()} {self.version}"


SYSTEMS = (
    System("debian", "12", "3.11"),
    System("debian", "13", "3.13"),
    System("ubuntu", "24.04", "3.12"),
    System("ubuntu", "26.04", "3.14"),
)
PYTHONS = tuple(sorted({system.python for system in SYSTEMS} | {"3.15"}))
"""The versions that releases can be built for: those of `SYSTEMS`, and the latest one for other distributions."""
TARGETS = tuple(Target(python, architecture) for python, architecture in product(PYTHONS, ARCHITECTURES))


class UnsupportedSystem(SwarmletError):
    """No release can be built for a host's distribution or architecture."""


def detect_target(os_release: str, machine: str, python: str | None = None) -> Target:
    """Return a host's target. Raises `UnsupportedSystem`.

    Args:
        os_release: The text of its /etc/os-release.
        machine: The output of its `uname -m`.
        python: The version of its /usr/bin/python3, such as 3.13. Passing it allows an unsupported distribution.
    """
    for architecture, kernel_name in ARCHITECTURES.items():
        if machine.strip() in (architecture, kernel_name):
            return Target(_select_python(os_release, python), architecture)
    supported = " or ".join(ARCHITECTURES)
    raise UnsupportedSystem(f"the architecture {quote_for_message(machine.strip())} is not supported: use {supported}")


def _select_python(os_release: str, python: str | None) -> str:
    """Return the Python version of a supported system, or else `python` if releases are built for it."""
    fields = {}
    for key, quoted_value in re.findall(r"(?m)^(\w+)=(.*)$", os_release):
        fields[key] = quoted_value.strip().strip("\"'")

    for system in SYSTEMS:
        if (system.id, system.version) == (fields.get("ID"), fields.get("VERSION_ID")):
            return system.python

    if python is None:
        name = quote_for_message(fields.get("PRETTY_NAME", "unknown"))
        raise UnsupportedSystem(
            f"the operating system {name} is not supported: use one of {', '.join(map(str, SYSTEMS))}, "
            "or install Podman and Python yourself and pass --allow-unsupported-os"
        )
    if python not in PYTHONS:
        raise UnsupportedSystem(f"/usr/bin/python3 is {python or 'missing'}: install one of {', '.join(PYTHONS)}")
    return python
