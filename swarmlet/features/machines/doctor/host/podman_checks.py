"""Pure checks of Podman: known version bugs, settings, timeouts, disk and networks."""

import re
from collections.abc import Iterator

from swarmlet.features.machines.doctor.host.checks import check_disk_space, describe_range_overlap
from swarmlet.features.machines.doctor.host.facts import PodmanFacts
from swarmlet.features.machines.doctor.results import CheckProblem, CheckResult, build_check_results

SLOW_LISTING_S = 2.0
"""Listing containers normally takes milliseconds."""
LOCKS_MIN = 100
"""Each container, pod and volume uses one lock."""
KNOWN_ESCAPES = (
    ("Podman", "CVE-2026-55686", "an image can create directories on the host", ("5.7.1",)),
    ("runc", "CVE-2024-21626", "an image can reach the host's files", ("1.1.12",)),
    ("runc", "CVE-2025-31133, -52565 and -52881", "a task can write to the kernel's files", ("1.2.8", "1.3.3")),
)
"""Container escapes that swarmlet cannot fully prevent: program, advisory, impact, and first fixed releases."""


def check_podman(facts: PodmanFacts) -> list[CheckResult]:
    """Run all Podman checks on the collected facts."""
    summary = f"Podman {facts.version} with {facts.oci_runtime}, {facts.network_backend} and {facts.storage_driver}"
    return [
        *build_check_results("podman", (*_check_version(facts), *_check_settings(facts)), summary),
        *build_check_results(
            "podman time-outs", _check_timeouts(facts), f"it lists its containers in {facts.listing_s * 1000:.0f} ms"
        ),
        *build_check_results(
            "podman networks",
            map(describe_range_overlap, facts.clashes),
            "none overlaps the service and task IP ranges",
        ),
        *(check_disk_space("podman disk", facts.disk, "set graphroot in storage.conf") if facts.disk else ()),
    ]


def check_known_escapes(facts: PodmanFacts) -> list[CheckResult]:
    """Report known container escapes in the installed versions, as notes because distributions backport fixes."""
    versions = {"Podman": facts.version, "runc": facts.runc_version if facts.oci_runtime == "runc" else ""}
    problems = []
    for program, advisory, impact, fixed_versions in KNOWN_ESCAPES:
        version = versions[program]
        if version and _is_affected(version, fixed_versions):
            fix = (
                f"before you run untrusted stacks, install {program} {' or '.join(fixed_versions)} or later, "
                "or check that your distribution has backported the fix"
            )
            problems.append(CheckProblem("note", f"with {program} {version}, {impact} ({advisory})", fix))
    return build_check_results("escapes", problems, "none that swarmlet knows of affects these versions")


def _is_affected(version: str, fixed: tuple[str, ...]) -> bool:
    """Return whether a version is older than the first fixed one, or than the fix in its own minor series."""
    installed = _parse_version_numbers(version)
    fixes = [_parse_version_numbers(text) for text in fixed]
    if installed < fixes[0]:
        return True
    # The first two numbers, major and minor, identify a release series.
    return any(installed[:2] == fix[:2] and installed < fix for fix in fixes)


def _parse_version_numbers(text: str) -> tuple[int, ...]:
    """Return a version's major, minor and patch numbers."""
    numbers = re.findall(r"\d+", text)
    return tuple(map(int, numbers[:3]))


def _check_version(facts: PodmanFacts) -> Iterator[CheckProblem]:
    """Yield the known problems of the installed Podman version."""
    podman = f"Podman {facts.version}"
    if not facts.is_tested_version:
        yield CheckProblem(
            "note", f"swarmlet was not tested with {podman}", "in case of trouble, use the version in Debian 12 or 13"
        )
    may_exit_when_idle = facts.idle_timeout_s != 0  # 0 disables the timeout, and None means that it is unknown
    if facts.version == "4.5.1" and may_exit_when_idle:  # containers/podman#18862
        yield CheckProblem("warning", f"{podman} may hang after it was idle", _setting_hint("service_timeout = 0"))
    if facts.version.startswith("4.") and facts.copies_hosts_file:
        message = f"{podman} copies this host's /etc/hosts into containers, where it hides services of the same names"
        yield CheckProblem("note", message, _setting_hint('base_hosts_file = "none"', "containers"))


def _check_settings(facts: PodmanFacts) -> Iterator[CheckProblem]:
    """Yield the Podman settings that break or degrade containers."""
    if facts.oci_runtime == "crun" and facts.has_hybrid_cgroups:
        fix = "apt-get install runc, and " + _setting_hint('runtime = "runc"')
        yield CheckProblem("failure", "crun can't start containers with this host's hybrid cgroups", fix)
    if facts.oci_runtime == "crun" and facts.task_profile_fix:
        message = "under crun, Podman's AppArmor profile stops a container's processes from signalling each other"
        yield CheckProblem("failure", message, f"`swarmlet init` and `join` fix this, or {facts.task_profile_fix}")
    if facts.task_profile_update:
        yield CheckProblem("warning", "the AppArmor profile of tasks is not this release's", facts.task_profile_update)
    if not facts.has_limits:
        fix = "use cgroups v2, with Delegate=cpu memory pids in user@.service"
        yield CheckProblem("warning", "this rootless Podman can't limit memory and processes", fix)
    if facts.network_backend == "cni":
        fix = "apt-get install netavark, and " + _setting_hint('network_backend = "netavark"', "network")
        yield CheckProblem("warning", "Podman uses CNI, with which swarmlet was not tested", fix)
    if facts.storage_driver == "vfs":
        fix = 'set driver = "overlay" in storage.conf after `podman system reset`, which DELETES images and volumes'
        yield CheckProblem("warning", "the storage driver vfs copies the whole image for each container", fix)
    if facts.event_logger == "none":
        message = "Podman reports no events, so the agent notices some changes late"
        yield CheckProblem("warning", message, _setting_hint('events_logger = "file"'))
    if facts.free_locks is not None and facts.free_locks < LOCKS_MIN:
        message = f"Podman has locks for {facts.free_locks} more containers and volumes"
        fix = _setting_hint("a higher num_locks") + ", then run `podman system renumber`"
        yield CheckProblem("warning" if facts.free_locks else "failure", message, fix)


def _check_timeouts(facts: PodmanFacts) -> Iterator[CheckProblem]:
    if facts.idle_timeout_s:
        message = (
            f"Podman's service exits after {facts.idle_timeout_s} s without a client, and no socket unit restarts it"
        )
        yield CheckProblem("warning", message, "start it with --time=0, or with `systemctl enable --now podman.socket`")
    if facts.listing_s > SLOW_LISTING_S:
        fix = "look for an overloaded disk or CPU, and for containers that `podman ps --all` shows as stopping"
        yield CheckProblem("warning", f"Podman takes {facts.listing_s:.1f} s to list its containers", fix)


def _setting_hint(line: str, section: str = "engine") -> str:
    """Return advice to put `line` into a section of Podman's containers.conf."""
    return f"set {line} under [{section}] in /etc/containers/containers.conf"
