"""Each line of a one-off command is printed once and in order, wherever its stream is interrupted."""

from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api.schema import JSON_LINES
from swarmlet.api.schema.services import LogLineView
from swarmlet.client import ApiClient
from swarmlet.features.stacks.commands.log_streams import container_output
from swarmlet.features.stacks.commands.log_streams.container_output import FollowedOutput, OutputCursor
from tests.cli.cli_builders import JsonServer, a_task, cli_pointed_at


class Output(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.times = [1, 2, 3]
        self.has_task = True
        self.cuts = 0
        """How many times the output is cut after its first line. The next request then finds the node unreachable."""
        self.is_away = False


class Answers(JsonServer):
    server: Output

    def do_GET(self) -> None:
        requested = urlsplit(self.path)
        since = float(parse_qs(requested.query).get("since", ["0"])[0])
        texts = [a_line(at, f"at {at}").model_dump_json() + "\n" for at in self.server.times if at > since]
        if not requested.path.endswith("/output"):
            if self.server.has_task:
                self.reply(a_task("t1", phase="exited").model_dump_json())
            else:
                self.send_error(404)
        elif self.server.is_away:
            self.server.is_away = False
            self.problem(502, "n is not reachable")
        elif self.server.cuts:
            self.server.cuts -= 1
            self.server.is_away = True
            self.reply(texts[0], JSON_LINES, missing=1)
        else:
            self.reply("".join(texts), JSON_LINES)


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Output]:
    server = Output()
    monkeypatch.setattr(container_output, "RECONNECT_S", 0.01)
    with cli_pointed_at(server, monkeypatch):
        yield server


def follow() -> list[LogLineView]:
    return list(FollowedOutput(ApiClient.from_environment(), a_task("t1")).read_lines())


def a_line(at: float, text: str = "", task: str = "t1", stream: str = "stdout") -> LogLineView:
    return LogLineView(task=task, node="n", at=at, stream=stream, text=text)


@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from("ab"))), st.lists(st.integers(0, 8)))
def test_identical_lines_with_one_timestamp_are_neither_lost_nor_repeated(
    written: list[tuple[int, str]], breaks: list[int]
) -> None:
    log = sorted((a_line(1.8e9 + at / 1e6, text) for at, text in written), key=lambda line: line.at)
    cursor, seen = OutputCursor(), list[LogLineView]()

    for length in (*breaks, len(log)):
        seen += cursor.filter_new_lines([line for line in log if line.at > cursor.since][:length])

    assert seen == log


def test_a_rotation_behind_the_cursor_is_no_gap() -> None:
    log, cursor = [a_line(1, text) for text in "abc"], OutputCursor()
    list(cursor.filter_new_lines(log[:2]))

    assert list(cursor.filter_new_lines([a_line(1, stream="gap"), *log[1:]])) == log[2:]


def test_output_resumes_after_its_last_line_when_the_node_returns(agent: Output) -> None:
    agent.cuts = 2

    lines = follow()

    assert [line.at for line in lines if line.stream == "stdout"] == [1, 2, 3]
    assert [line.text[:11] for line in lines if line.stream == "gap"] == ["output inte", "output resu"]


def test_a_lost_remainder_is_reported(agent: Output) -> None:
    agent.cuts, agent.has_task = 1, False

    assert [line.text for line in follow()] == ["at 1", "the rest of its output is missing: the task is gone"]


def test_only_a_loss_counts_as_a_gap(agent: Output) -> None:
    agent.cuts = 1
    resumed = FollowedOutput(ApiClient.from_environment(), a_task("t1"))
    list(resumed.read_lines())
    agent.cuts, agent.has_task = 1, False
    abandoned = FollowedOutput(ApiClient.from_environment(), a_task("t1"))
    list(abandoned.read_lines())

    assert (resumed.has_gaps, abandoned.has_gaps) == (False, True)
