"""Podman's configuration on this host, and the settings that correct its unsafe or broken defaults.

- A command named `systemd` or `init` would get the host's cgroups mounted read-write, so that mode is turned off.
- The seccomp profile is the host's, except that creating a user namespace needs CAP_SYS_ADMIN, as in Docker. Its
  creator has all capabilities in it, which exposes much more of the kernel.
- If AppArmor has a profile for crun, crun stacks it on that of a container without new privileges, whose processes
  then cannot signal each other (container-libs issue 805). Podman's profile may also refuse crun's own signals
  (containers/common issue 2321). On such a host, containers get a profile that allows both.
"""

import json
import os
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct

from swarmlet._util import strict_paths
from swarmlet.node.runtime.lease_files import replace_file

APPARMOR_ENABLED = Path("/sys/module/apparmor/parameters/enabled")
CRUN_PROFILE = Path("/etc/apparmor.d/crun")
TASK_PROFILE = Path("/etc/apparmor.d/swarmlet-task")
TASK_PROFILE_SOURCE = Path(__file__).parents[2] / "config/swarmlet-task.apparmor"
SIGNALS_DENIED = "under crun, Podman's AppArmor profile stops a container's processes from signalling each other"
INSTALL_TASK_PROFILE = f"cp {TASK_PROFILE_SOURCE} {TASK_PROFILE} && apparmor_parser -r {TASK_PROFILE}"
SECCOMP_PROFILES = (Path("/etc/containers/seccomp.json"), Path("/usr/share/containers/seccomp.json"))
CLONE_NEWUSER = 0x10000000
NAMESPACE_CALLS = ("clone", "clone3", "unshare")
EPERM = 1
ENOSYS = 38


class SpecOverrides(Struct, frozen=True):
    """The settings that this host adds to every request to create a container."""

    seccomp_profile: str = ""
    apparmor_profile: str = ""
    """Both are empty to keep the engine's."""

    def apply(self, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Return a container's creation request (`spec`) with these settings added, where it does not set them."""
        # In systemd mode, a command named `systemd` or `init` would get the host's cgroups mounted read-write.
        defaults = {"systemd": "false"}
        if self.seccomp_profile and not spec.get("privileged"):
            defaults["seccomp_profile_path"] = self.seccomp_profile
        if self.apparmor_profile and not spec.get("privileged"):
            defaults["apparmor_profile"] = self.apparmor_profile
        return {**defaults, **spec}


def needs_task_profile() -> bool:
    """Return whether this host needs swarmlet's own AppArmor profile for containers. Raises `OSError`.

    It does if crun has a profile of its own, as on Debian 13. crun stacks it on Podman's default profile, and a
    container's processes then cannot signal each other.
    """
    is_apparmor_enabled = strict_paths.exists(APPARMOR_ENABLED) and APPARMOR_ENABLED.read_text().startswith("Y")
    return (
        is_apparmor_enabled
        and os.geteuid() == 0  # rootless containers have no profile
        and strict_paths.exists(CRUN_PROFILE)
        and "apparmor_profile" not in read_engine_settings()  # a profile that the operator has chosen stays
    )


def write_seccomp_profile(state_dir: Path) -> str:
    """Write the restricted profile and return its path, or "" if the host has none to start from. Raises `OSError`."""
    configured = read_engine_settings().get("seccomp_profile")
    source = next(filter(strict_paths.is_file, [Path(configured)] if configured else SECCOMP_PROFILES), None)
    if source is None:
        return ""
    try:
        profile = deny_user_namespaces(json.loads(source.read_bytes()))
    except (ValueError, KeyError, TypeError) as error:
        raise OSError(f"{source} is not a seccomp profile: {error!r}") from error
    state_dir.mkdir(parents=True, exist_ok=True)
    target = state_dir.absolute() / "seccomp.json"
    replace_file(target, json.dumps(profile).encode(), 0o600)
    return str(target)


def deny_user_namespaces(profile: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a seccomp profile in which creating a user namespace requires CAP_SYS_ADMIN."""
    # Take the calls that create namespaces out of the rules that allow them unconditionally.
    rules = []
    restricted_calls = set[str]()
    for rule in profile.get("syscalls") or ():
        is_always_allowed = rule["action"] == "SCMP_ACT_ALLOW" and not any(
            rule.get(condition) for condition in ("args", "includes", "excludes")
        )
        removed_calls = set(rule["names"]).intersection(NAMESPACE_CALLS) if is_always_allowed else set()
        restricted_calls |= removed_calls
        if names := [name for name in rule["names"] if name not in removed_calls]:
            rules.append({**rule, "names": names})

    # Allow them again, but without CAP_SYS_ADMIN only if their flags lack CLONE_NEWUSER.
    sys_admin_condition = {"caps": ["CAP_SYS_ADMIN"]}
    allow = {"action": "SCMP_ACT_ALLOW"}
    deny = {"action": "SCMP_ACT_ERRNO", "errnoRet": EPERM}
    for call in sorted(restricted_calls):
        rules.append({"names": [call], **allow, "includes": sys_admin_condition})
        # seccomp cannot inspect the flags of clone3. Failing with ENOSYS makes the C library fall back to clone.
        if call == "clone3":
            rules.append({"names": [call], **deny, "errnoRet": ENOSYS, "excludes": sys_admin_condition})
            continue
        # The first argument holds the flags. Allow the call if CLONE_NEWUSER is clear, and deny it if it is set.
        for masked_value, verdict in ((0, allow), (CLONE_NEWUSER, deny)):
            flags_condition = {"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": CLONE_NEWUSER, "valueTwo": masked_value}
            rules.append({"names": [call], **verdict, "args": [flags_condition], "excludes": sys_admin_condition})
    return {**profile, "syscalls": rules}


def read_engine_settings(environment: Sequence[str] = ()) -> dict[str, Any]:
    """Merge the [containers] and [engine] keys of the containers.conf(5) files. Raises `OSError`.

    `environment` is that of Podman's service, if it is known.
    """
    folders = [Path("/etc/containers")]
    if os.geteuid() != 0:
        folders.append(Path.home() / ".config/containers")
    default_files = [Path("/usr/share/containers/containers.conf")]
    for folder in folders:
        default_files += [folder / "containers.conf", *sorted(folder.glob("containers.conf.d/*.conf"))]
    named_files = [
        Path(variable.partition("=")[2]) for variable in environment if variable.startswith("CONTAINERS_CONF=")
    ]

    merged: dict[str, Any] = {}
    for file in filter(strict_paths.is_file, named_files or default_files):
        try:
            sections = tomllib.loads(file.read_text(errors="replace"))
        except tomllib.TOMLDecodeError as error:
            raise OSError(f"{file}: {error}") from error
        merged |= sections.get("containers", {}) | sections.get("engine", {})
    return merged
