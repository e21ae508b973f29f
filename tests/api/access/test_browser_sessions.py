"""The table of dashboard sessions and its file."""

from math import inf
from pathlib import Path

from aiohttp import web

from swarmlet.api.access.browser_sessions import RECORDS_MAX, BrowserLogin, BrowserSessions
from swarmlet.outbound.rules import OutboundRules

LOGIN = BrowserLogin(inf, "Bearer hunter2")


async def load(path: Path) -> BrowserSessions:
    sessions = BrowserSessions(path, OutboundRules())
    await sessions.load(web.Application())
    return sessions


async def test_file_keeps_logins_and_logouts_but_no_secret(tmp_path: Path) -> None:
    (path := tmp_path / "sessions").write_text("damaged")
    sessions = await load(path)
    for secret in ("kept secret", "ended secret"):
        await sessions.store(secret, "ada", LOGIN)
    await sessions.remove("ended secret")

    restarted = await load(path)

    assert (restarted.find("kept secret"), restarted.find("ended secret")) == (LOGIN, None)
    assert b"hunter2" not in path.read_bytes() and b"secret" not in path.read_bytes()


async def test_write_failure_neither_prevents_a_login_nor_undoes_a_logout(tmp_path: Path) -> None:
    sessions = await load(tmp_path / "sessions")
    await sessions.store("old", "ada", LOGIN)
    (tmp_path / "sessions.new").mkdir()

    await sessions.remove("old")
    await sessions.store("new", "ada", LOGIN)

    assert sessions.find("new") == LOGIN
    assert (await load(tmp_path / "sessions")).find("old") is None


async def test_flood_of_logins_evicts_only_its_own() -> None:
    sessions = BrowserSessions(None, OutboundRules())
    await sessions.store("first", "ada", LOGIN)
    for number in range(RECORDS_MAX):
        await sessions.store(str(number), "mallory", LOGIN)

    assert [sessions.find(secret) for secret in ("first", "0", "1")] == [LOGIN, None, LOGIN]
