"""Renders the script, and the cloud-init document, with which a new host installs the cluster's release and joins.

Both contain the join token, so callers must not log them.
"""

import re
import shlex
import textwrap
from collections.abc import Sequence
from importlib.resources import files

from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
from swarmlet.errors import ActionFailed
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.releases.archives import StoredRelease

ADDRESSES_MAX = 72
"""All eight addresses of each of nine voters. It keeps user data below EC2's limit of 16 kB."""
SCRIPT_PATH = "/root/swarmlet-setup.sh"


def render_setup_script(token: str, addresses: Sequence[str], release: StoredRelease, name: str = "") -> str:
    """Return a POSIX shell script that downloads and installs a release, and joins. It is safe to run again.

    Args:
        token: A join token.
        addresses: The voters' peer addresses, as `HOST:PORT`.
        release: A release that the cluster stores, usually the current one.
        name: The node's name. By default, its hostname.

    Raises:
        SwarmletError: If the token or the name is malformed, or there is no address.
    """
    ParsedJoinToken.parse(token)
    if not addresses:
        raise ActionFailed("NoVoter", "no voter is reachable for a new host: see 'swarmlet machine ls'")
    if name and not re.fullmatch(NAME_PATTERN, name):
        raise ActionFailed("BadName", f"{name!r} is not a node name: it must match {NAME_PATTERN}")
    values = {"token": token.strip(), "name": name, "release": release.id, "digest": release.digest}
    settings = [*(f"{key}={shlex.quote(value)}" for key, value in values.items()), f"size={release.size_bytes}"]
    template = (files("swarmlet.features.machines.bootstrap") / "setup.sh").read_text()
    return template.replace("@SETTINGS@", "\n".join(settings)).replace(
        "@ADDRESSES@", shlex.join(addresses[:ADDRESSES_MAX])
    )


def render_user_data(token: str, addresses: Sequence[str], release: StoredRelease, name: str = "") -> str:
    """Return a cloud-config document that runs `render_setup_script`'s script, and deletes it if it succeeds."""
    script = textwrap.indent(render_setup_script(token, addresses, release, name), " " * 6)
    return (
        f"#cloud-config\nwrite_files:\n  - path: {SCRIPT_PATH}\n    permissions: '0600'\n    content: |\n{script}"
        f"runcmd:\n  - sh {SCRIPT_PATH} && rm {SCRIPT_PATH}\n"
    )
