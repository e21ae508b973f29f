"""Tests for the settings that correct the engine's defaults. `tests/vm` tries them with AppArmor."""

from swarmlet.node.runtime.podman.host_config import TASK_PROFILE_SOURCE, SpecOverrides, deny_user_namespaces

OVERRIDES = SpecOverrides("/ours.json", "ours")


def test_unprivileged_containers_get_the_apparmor_profile() -> None:
    assert OVERRIDES.apply({})["apparmor_profile"] == "ours"
    assert OVERRIDES.apply({"apparmor_profile": "own"})["apparmor_profile"] == "own"
    assert "apparmor_profile" not in OVERRIDES.apply({"privileged": True}) | SpecOverrides().apply({})


def test_privileged_containers_and_own_profiles_do_not_get_the_default_seccomp_profile() -> None:
    assert "seccomp_profile_path" not in OVERRIDES.apply({"privileged": True})
    assert OVERRIDES.apply({"seccomp_profile_path": "/own.json"})["seccomp_profile_path"] == "/own.json"


def test_a_stricter_seccomp_profile_is_not_widened() -> None:
    strict = {
        "syscalls": [
            {"names": ["read"], "action": "SCMP_ACT_ALLOW"},
            {"names": ["unshare"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_SYS_ADMIN"]}},
        ]
    }

    assert deny_user_namespaces(strict) == strict


def test_apparmor_profile_means_the_same_with_every_parser() -> None:
    lines = [line.strip() for line in TASK_PROFILE_SOURCE.read_text().splitlines()]

    assert lines.index("abi <abi/3.0>,") < lines.index("#include <tunables/global>")
    assert {"unix,", "deny network alg,", "deny network vsock,"} <= set(lines)
