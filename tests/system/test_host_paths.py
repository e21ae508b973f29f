"""A stack with an allowed host path cannot reach anything outside it, however it times its symbolic links."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.volumes import volumes_directory
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, host_of

RUNS_MIN = 6
SWAP_FOR_LINK = """
cd /all && busybox ln -s /srv/outside link
while :; do
  busybox mv sub directory; busybox mv link sub; sleep .1
  busybox mv sub link; busybox mv directory sub; sleep .1
done
"""


@pytest.fixture(scope="module")
def host() -> Iterator[Cluster]:
    with cluster(1, "podman") as lab:
        lab.start()
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


@pytest.fixture
def shop(host: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(host, tmp_path)


@pytest.fixture
def srv(shop: Stack) -> Iterator[Path]:
    """The host's `/srv`, with the allowed directory `shop` and the directory `outside`."""
    directory = host_of(shop.cluster.agents[0]).srv
    (directory / "shop/sub").mkdir(parents=True, exist_ok=True)
    (directory / "outside").mkdir(exist_ok=True)
    shop.cli("policy", "allow", "shop", "/srv/shop")
    yield directory
    shop.remove()
    run("rm", "-r", str(directory / "shop"), str(directory / "outside"))


def script(text: str, *volumes: str) -> dict[str, Any]:
    return IDLE | {"command": ["sh", "-c", text], "volumes": list(volumes), "restart": "always"}


def bind_volume(device: str) -> dict[str, Any]:
    return {"driver_opts": {"type": "none", "o": "bind", "device": device}}


def on_host(shop: Stack, *argv: str) -> str:
    return run(*host_of(shop.cluster.agents[0]).enter_mounts(), *argv)


@pytest.mark.parametrize("source", ["/srv/shop/sub", pytest.param("data", marks=pytest.mark.full)])
def test_directory_that_is_swapped_for_a_link_is_never_mounted(shop: Stack, srv: Path, source: str) -> None:
    reader = script("echo >>/in/runs; exec sleep 3600", f"{source}:/in")
    volumes = {"data": bind_volume("/srv/shop/sub")} if source == "data" else {}
    shop.deploy({"reader": reader}, **volumes)
    with (srv / "shop/sub/runs").open() as runs:
        shop.deploy({"reader": reader, "writer": script(SWAP_FOR_LINK, "/srv/shop:/all")}, **volumes)

        def restart_and_count_runs() -> bool:
            assert not (srv / "outside/runs").exists(), "the task has written outside its allowed path"
            shop.cli("restart", "--rolling", "shop.reader", "--timeout", "3", check=False)
            runs.seek(0)
            return len(runs.readlines()) >= RUNS_MIN

        eventually("the reader has started several times", restart_and_count_runs, WITHIN_S, 0)

    assert list((srv / "outside").iterdir()) == []


@pytest.mark.full
def test_restart_refuses_a_link_that_was_created_after_the_container(shop: Stack, srv: Path) -> None:
    shop.deploy({"app": script("until test -e /in/stop; do sleep .1; done; rm /in/stop; exit 1", "/srv/shop/sub:/in")})

    (srv / "shop/sub").rename(srv / "shop/moved")
    (srv / "shop/sub").symlink_to("/srv/outside")
    (srv / "shop/moved/stop").touch()

    eventually("it waits", lambda: "/srv/shop/sub is a symbolic link" in str(shop.tasks("app")), WITHIN_S)
    (srv / "shop/sub").unlink()
    (srv / "shop/moved").rename(srv / "shop/sub")
    assert shop.shell("app", "echo running") == "running"


@pytest.mark.full
def test_allowed_path_inside_another_stacks_path_is_not_followed(shop: Stack, srv: Path) -> None:
    (srv / "shop/blog").symlink_to("/srv/outside")
    blog = Stack(shop.cluster, "blog", shop.directory)
    shop.deploy({"app": IDLE})
    blog.cli("policy", "allow", "blog", "/srv/shop/blog")

    blog.deploy({"app": script("touch /in/written; sleep 3600", "/srv/shop/blog:/in")}, "--detach")

    eventually("it waits", lambda: "/srv/shop/blog is a symbolic link" in str(blog.tasks("app")), WITHIN_S)
    assert list((srv / "outside").iterdir()) == []


@pytest.mark.full
def test_staged_paths_work_like_plain_mounts_and_leave_nothing_behind(shop: Stack, srv: Path) -> None:
    (srv / "shop/app.conf").write_text("setting")
    (srv / "shop/empty").mkdir()
    on_host(shop, "sh", "-ec", "mount --make-shared /srv; mount -t tmpfs disk /srv/shop/sub; echo row >/srv/shop/sub/a")
    mounts = ["/srv/shop:/all", "/srv/shop/app.conf:/app.conf:ro", "/srv/shop/new/directory:/new", "data:/bin"]
    try:
        shop.deploy({"app": IDLE | {"volumes": mounts}}, data=bind_volume("/srv/shop/empty"))

        assert shop.shell("app", "cat /all/sub/a /app.conf; touch /new/file").split() == ["row", "setting"]
        assert "Read-only" in shop.shell("app", "touch /app.conf 2>&1 || true")
        assert (srv / "shop/new/directory/file").exists()
        assert (srv / "shop/empty/sh").is_symlink(), "an empty device gets the image's files"
        shop.cli("task", "cp", "shop.app:/all/app.conf", str(shop.directory / "copy"))
        shop.cli("task", "cp", str(shop.directory / "copy"), "shop.app:/new/uploaded")
        assert (srv / "shop/new/directory/uploaded").read_text() == "setting"
        assert on_host(shop, "cat", "/srv/shop/sub/a").strip() == "row", "the host's own mount stays"
        assert list((volumes_directory(shop.cluster.agents[0]) / "staged.paths").iterdir()) == []
    finally:
        on_host(shop, "umount", "--lazy", "/srv/shop/sub")


@pytest.mark.full
def test_container_from_before_a_policy_change_is_created_again(shop: Stack, srv: Path) -> None:
    monitor = Stack(shop.cluster, "monitor", shop.directory)
    shop.deploy({"app": IDLE})
    monitor.cli("policy", "allow", "monitor.app", "host-paths")
    (srv / "outside/logs").mkdir()
    wait_and_exit = "until test -e /in/stop; do sleep .1; done; rm /in/stop; exit 1"
    monitor.deploy({"app": script(wait_and_exit, "/srv/outside/logs:/in")})
    podman = host_of(shop.cluster.agents[0]).podman()
    list_containers = (*podman, "ps", "--quiet", "--filter", "label=io.swarmlet.service=monitor.app")
    unconfined_container = run(*list_containers).strip()

    shop.cli("policy", "allow", "shop", "/srv/outside")
    (srv / "outside/logs/stop").touch()

    eventually("it is replaced", lambda: run(*list_containers).strip() not in ("", unconfined_container), WITHIN_S)
    shop.cli("policy", "revoke", "shop", "/srv/outside", "--yes")
