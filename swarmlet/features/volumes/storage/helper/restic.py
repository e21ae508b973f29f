"""Running restic on a tree, in the jail.

The caller passes restic's arguments and environment, but only those listed here, since others would make restic run a
command. For SFTP, the files `ssh_key`, `known_hosts` and `host_key_alias` configure ssh.
"""

import re
from pathlib import Path

from swarmlet.features.volumes.storage.helper import NAME_PATTERN, Refused
from swarmlet.features.volumes.storage.helper.jail import CACHE, enter_jail
from swarmlet.features.volumes.storage.helper.linux import execute

# The only options and environment variables that a request may pass. Others could make restic run a command.
OPTIONS = {
    "--json",
    "--quiet",
    "--verify",
    "--sparse",
    "--exclude",
    "--no-lock",
    "--tag",
    "--host",
    "--time",
    "--parent",
    "--target",
    "--cacert",
    "--with-cache",
}
VARIABLES = (
    r"RESTIC_(REPOSITORY|PASSWORD|PROGRESS_FPS)|AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|DEFAULT_REGION)|GOMAXPROCS|GOGC"
    r"|HTTPS?_PROXY"
)
HOST_KEY_ALIAS = r"[\w.:\[\]-]+"
SSH_CONFIG = """\
IdentityFile /run/ssh_key
UserKnownHostsFile /run/known_hosts
BatchMode yes
ServerAliveInterval 15
"""


def run_restic(
    data: Path,
    arguments: list[str],
    environment: dict[str, str],
    files: dict[str, str],
    *,
    is_restore: bool,
    cache: Path | None = None,
) -> None:
    """Replace this process with `restic restore`, or else with `backup` or `check`. `arguments` starts with that."""
    # Collect everything in the request that is not allowed. The error names the first item.
    refused = []
    for argument in arguments:
        option = argument.split("=")[0]
        if option.startswith("-") and option not in OPTIONS:
            refused.append(argument)
    refused += [name for name in environment if not re.fullmatch(VARIABLES, name)]
    refused += [name for name in files if not re.fullmatch(NAME_PATTERN, name)]
    if not environment.get("RESTIC_REPOSITORY", "").startswith(("rest:", "s3:", "sftp:")):
        refused.append("a repository other than rest:, s3: or sftp:")
    # Only an SFTP repository has an alias. The others get a placeholder, since the SSH configuration is always written.
    alias = files.get("host_key_alias", "unused").strip()
    if not re.fullmatch(HOST_KEY_ALIAS, alias):
        refused.append("a host key alias that is not a host's name")
    if refused:
        raise Refused(f"the helper does not run restic with {refused[:1]}")
    if not arguments or arguments[0] not in (("restore",) if is_restore else ("backup", "check")):
        raise Refused(f"the helper does not run restic with {arguments[:1]}")

    jail_files = {f"run/{name}": content for name, content in files.items()}
    jail_files["etc/ssh/ssh_config"] = f"{SSH_CONFIG}HostKeyAlias {alias}\n"
    enter_jail(data, is_writable=is_restore, network_files=jail_files, cache=cache)
    execute("restic", f"--cache-dir={CACHE}" if cache else "--no-cache", *arguments, environment=environment)
