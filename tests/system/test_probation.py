"""Updates that pass their rehearsal and do harm later, with real containers behind the ingress."""

import http.client
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import eventually
from lab.published_programs import publish
from tests.system.test_updates import AT_ONCE, WITHIN_S, Lab, start_lab

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

COOKIE = "session=sesame-4711"
TOKEN = "token-that-no-program-stores"
INSTALL = "[ -e /data/notes ] || { mkdir /data/notes; for n in 1 2 3; do echo note $n >/data/notes/$n; done; }"
NOTES = """#!/bin/sh
[ "$HTTP_COOKIE" = "COOKIE" ] || exec printf 'HTTP/1.0 401 No\\r\\n\\r\\n'
if [ "$REQUEST_METHOD" = POST ]; then
  WRITE
fi
printf 'Content-Type: text/plain\\r\\n\\r\\n'
cat /data/notes/*
"""
WRITE = "cat >/data/notes/new-$$"
FAILED_WRITE = "echo 'Error: no such column: pinned' >/proc/1/fd/2; exec printf 'HTTP/1.0 500 No\\r\\n\\r\\n'"


@pytest.fixture(scope="module")
def one_host() -> Iterator[Lab]:
    yield from start_lab(1)


@pytest.fixture
def lab(one_host: Lab) -> Iterator[Lab]:
    one_host.cli("cluster", "settings", "set", *AT_ONCE)
    yield one_host
    for stack in one_host.agent.get("/v1/stacks")["items"]:
        one_host.cli("rm", stack["name"], "--yes", "--force", check=False)


def publish_notes(lab: Lab, name: str, first: str = "true", write: str = WRITE) -> None:
    script = NOTES.replace('COOKIE" ]', f'{COOKIE}" ]').replace("WRITE", write)
    site = f"mkdir /tmp/cgi-bin; echo {name} >/tmp/index.html; cp /bin/notes /tmp/cgi-bin; chmod +x /tmp/cgi-bin/*"
    start = f"{INSTALL}; {first}\n{site}; exec httpd -f -p 8080 -h /tmp"
    publish(lab.upstream, f"acme/{name}", start, {"bin/notes": script.encode()})


def deploy_notes(lab: Lab, stack: str, **extension: Any) -> None:
    publish_notes(lab, f"{stack}:1.0")
    lab.deploy(
        stack, f"{stack}:1.0", **{"x-swarmlet": {"ingress": {"host": f"{stack}.test", "port": 8080}, **extension}}
    )
    eventually("it takes a note", lambda: write_note(lab, stack) == 200, 20, 0.5)


def write_note(lab: Lab, stack: str) -> int:
    connection = http.client.HTTPConnection(lab.agent.host.address, 80, timeout=10)
    with suppress(OSError, http.client.HTTPException), closing(connection):
        headers = {"Host": f"{stack}.test", "Cookie": COOKIE, "Authorization": f"Bearer {TOKEN}"}
        connection.request("POST", "/cgi-bin/notes", b"private words\n", headers)
        return connection.getresponse().status
    return 0


def keep_writing_until(lab: Lab, stack: str, status: str) -> Any:
    def find() -> Any:
        write_note(lab, stack)
        return next((one for one in lab.list_deployments(stack)[1:2] if one["status"] == status), None)

    return eventually(f"its update is {status}", find, WITHIN_S, 1)


def list_clones(lab: Lab) -> list[str]:
    return [stack["name"] for stack in lab.agent.get("/v1/stacks")["items"] if stack["purpose"] == "rehearsal"]


def list_files_with(text: str, directory: Path) -> list[str]:
    argv = ["grep", "--recursive", "--files-with-matches", "--devices=skip", "--fixed-strings", text, str(directory)]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=120).stdout.split()


def test_an_update_whose_writes_fail_is_rolled_back_and_does_not_return(lab: Lab) -> None:
    deploy_notes(lab, "writes")
    publish_notes(lab, "writes:1.1", write=FAILED_WRITE)
    lab.cli("update", "writes", "--apply")
    assert "on probation until" in lab.cli("history", "writes")

    update = keep_writing_until(lab, "writes", "rolled back")

    assert "POST /cgi-bin/notes" in update["reason"]
    assert lab.fetch() == "writes:1.0" and write_note(lab, "writes") == 200
    eventually("the owner is told", lambda: lab.list_notifications("deployment 2 of writes", "deploy"), 60)
    assert [one["status"] for one in lab.list_notifications("deployment 2 of writes", "deploy")] == ["failed"]
    assert "repeats-undone" in lab.cli("update", "writes", "--apply", check=False)


def test_a_persons_deployment_whose_writes_fail_raises_an_alert_with_the_log_line(lab: Lab) -> None:
    deploy_notes(lab, "own")
    publish_notes(lab, "own:1.1", write=FAILED_WRITE)
    lab.deploy("own", "own:1.1", **{"x-swarmlet": {"ingress": {"host": "own.test", "port": 8080}}})

    def find_alerts() -> list[Any]:
        write_note(lab, "own")
        return lab.list_notifications("own", "deployment-regressed")

    (alert,) = eventually("an alert", find_alerts, WITHIN_S, 1)

    assert alert["severity"] == "critical" and "no such column: pinned" in alert["verdict"]
    assert "has regressed" in lab.cli("status", check=False) and "regressed" in lab.cli("history", "own")
    lab.cli(*alert["command"].split()[1:])
    assert write_note(lab, "own") == 200


def test_damage_after_an_update_is_found_on_clones_and_its_alert_restores_the_data(lab: Lab) -> None:
    deploy_notes(lab, "late")
    publish_notes(lab, "late:1.1", first="(sleep 40; rm /data/notes/2) &")
    lab.cli("update", "late", "--apply")

    (alert,) = eventually("an alert", lambda: lab.list_notifications("late", "deployment-regressed"), WITHIN_S, 1)

    assert alert["command"] == "swarmlet restore late --before 2"
    lab.cli(*alert["command"].split()[1:], "--yes")
    assert lab.fetch() == "late:1.0"
    eventually("the clones are gone", lambda: not list_clones(lab), 60)


def test_a_trial_holds_an_update_that_fails_logged_in_writes_and_a_later_one_replaces_it(lab: Lab) -> None:
    lab.cli("cluster", "settings", "set", "updates.delay=60s")
    deploy_notes(lab, "tried", auto_update="minor")
    lab.cli("preview", "create", "tried", "bystander")
    previewed_notes = lab.cli("exec", "bystander.web", "ls", "/data/notes")
    publish_notes(lab, "tried:1.1", write=FAILED_WRITE)
    lab.list_updates("tried")

    held = keep_writing_until(lab, "tried", "held")

    (finding,) = held["rehearsal"]["findings"]
    assert (finding["kind"], finding["subject"]) == ("breaks-requests", "POST /cgi-bin/notes")
    assert lab.fetch() == "tried:1.0"
    shown = lab.cli("history", "tried", "2", "-o", "json") + lab.cli("events") + lab.agent.log_file.read_text()
    assert "sesame-4711" not in shown and "private words" not in shown

    publish_notes(lab, "tried:1.2")
    lab.list_updates("tried")
    eventually("the next one runs", lambda: write_note(lab, "tried") and lab.fetch() == "tried:1.2", WITHIN_S, 1)
    _, replaced, update = lab.list_deployments("tried")
    assert replaced["status"] == "superseded"
    assert any("live requests" in text for text in update["rehearsal"]["checked"])
    assert not any("seen none" in text for text in update["rehearsal"]["not_checked"])
    assert lab.cli("exec", "bystander.web", "ls", "/data/notes") == previewed_notes
    assert list_files_with(TOKEN, lab.agent.host.directory) == []
    assert list_files_with("private words", lab.agent.host.directory), "the search does reach the volumes"
    eventually("the clones are gone", lambda: not list_clones(lab), 60)
