"""The hosts(5) file of a service's plain processes: the cluster's names, and the host's own.

Rules:
- A bind mount follows the inode, so the file is changed in place. Resolvers read it in pieces and without a lock:
  a line that stays never moves. A line that goes leaves empty lines, which a later one may take.
- A service's name hides the same name of the host, except for `localhost`.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path

HOST_NAME = re.compile(r"(?!localhost$)[a-z0-9_.-]+")


def hosts_lines(addresses: Mapping[str, str], of_host: bytes) -> list[bytes]:
    """`addresses`: by names in lower case."""
    ours = {name.encode(): address.encode() for name, address in addresses.items() if HOST_NAME.fullmatch(name)}
    lines = []
    for line in of_host.splitlines():
        words = line.partition(b"#")[0].split()
        if kept := [name for name in words[1:] if name.lower() not in ours]:
            lines.append(b" ".join((words[0], *kept)))
    return lines + [b"%s %s" % (address, name) for name, address in ours.items()]


def rewritten(before: bytes, lines: list[bytes]) -> bytes:
    """With just these lines, and never shorter."""
    wanted, old = dict.fromkeys(lines), before.split(b"\n")
    content = bytearray(b"\n".join(line if line in wanted else b"\n" * len(line) for line in old))
    present, at = set(old), 0
    for line in (each for each in wanted if each not in present):
        at = content.find(b"\n" * (len(line) + 2), at)
        if at < 0:
            content += line + b"\n"
            at = len(content)
        else:
            content[at + 1 : at + 1 + len(line)] = line
    return bytes(content)


def write_hosts(path: Path, lines: list[bytes]) -> None:
    """Blocks. Raises `OSError`."""
    path.parent.mkdir(exist_ok=True)
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT), "r+b") as file:
        os.fchmod(file.fileno(), 0o644)  # a task may run as another user
        content = rewritten(file.read(), lines)
        file.seek(0)
        file.write(content)
