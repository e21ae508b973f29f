"""`swarmlet logs`: the request that its options make, the printing, and resuming."""

from collections.abc import Iterator
from datetime import datetime
from http.server import ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import JSON_LINES, Listing
from swarmlet.api.schema.services import TaskView
from swarmlet.features.logs.endpoints import LogChunk
from swarmlet.features.stacks.commands.log_streams import reading
from swarmlet.features.stacks.commands.log_streams.printing import LogPrinter
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, a_task, cli_pointed_at
from tests.features.stacks.log_chunks import a_chunk

TASK = "0123456789ab"


class Logs(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.replies: list[list[LogChunk]] = []
        """The chunks of each stream. All but the last stream are cut off, and an empty one is refused."""
        self.queries: list[dict[str, str]] = []


class Answers(JsonServer):
    server: Logs

    def do_GET(self) -> None:
        requested = urlsplit(self.path)
        query = dict(parse_qsl(requested.query))
        match requested.path.split("/")[2:]:
            case ["tasks"] if query.get("service") != "shop.typo":
                self.reply(Listing[TaskView](revision=3, items=[a_task(TASK)]).model_dump_json())
            case ["tasks", task]:
                phase = "running" if len(self.server.replies) > 1 else "exited"
                self.reply(a_task(task, phase=phase).model_dump_json())
            case ["stacks", "shop", "logs", "stream"]:
                self.server.queries.append(query)
                body = "".join(chunk.model_dump_json() + "\n" for chunk in self.server.replies.pop(0))
                if body:
                    self.reply(body, JSON_LINES, missing=bool(self.server.replies))
                else:
                    self.problem(502, "no voter is reachable")
            case _:
                self.problem(404, f"there is no {query.get('service')}")


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Logs]:
    server = Logs()
    monkeypatch.setattr(reading, "RECONNECT_S", 0.01)
    monkeypatch.setattr(reading, "END_POLL_S", 0.0)
    with cli_pointed_at(server, monkeypatch):
        yield server


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ("shop", {}),
        ("shop --tail=all", {}),
        ("shop -n -1 --since 1799057108", {"since": "1799057108.000000000"}),
        ("shop.web shop.db.2", {"only": "shop.web,shop.db.2"}),
        (f"{TASK} shop.db -n 0", {"only": f"{TASK},shop.db", "tail": "0"}),
        ("shop shop.web --grep a -n 20000 --revision 2", {"grep": "a", "tail": "20000", "revision": "2"}),
    ],
)
def test_every_option_selects_from_the_same_stream(agent: Logs, arguments: str, query: dict[str, str]) -> None:
    agent.replies = [[a_chunk("a")]]

    shown = CliRunner().invoke(app, ["logs", *arguments.split()])

    assert (shown.stdout, agent.queries) == ("shop.web.1@n  a\n", [query])


def test_both_streams_go_to_standard_output_and_gaps_do_not(agent: Logs) -> None:
    agent.replies = [[a_chunk("out"), a_chunk("lost", stream="gap"), a_chunk("error", stream="stderr")]]

    shown = CliRunner().invoke(app, ["logs", "shop", "--no-log-prefix"])

    assert (shown.stdout, shown.stderr) == ("out\nerror\n", "swarmlet: shop.web.1@n: lost\n")


def test_stack_logs_show_the_replica_and_optionally_the_timestamp(agent: Logs) -> None:
    agent.replies = [[a_chunk("a", at=86_400.25), a_chunk("b", at=86_400.5, service="shop.db")]]

    shown = CliRunner().invoke(app, ["logs", "shop", "--timestamps"])

    times, names = zip(*(line.split()[:2] for line in shown.stdout.splitlines()), strict=True)
    assert [datetime.fromisoformat(time).timestamp() for time in times] == [86_400.25, 86_400.5]
    assert names == ("shop.web.1@n", "shop.db.1@n")


def test_a_node_that_has_not_sent_its_lines_fails_the_command(agent: Logs) -> None:
    agent.replies = [[a_chunk("a"), a_chunk(unreached=["node2"])]]

    failed = CliRunner().invoke(app, ["logs", "shop"])

    assert "  a" in failed.stdout and "node2" in str(failed.exception)


def test_a_wrong_name_is_an_error_even_beside_a_right_one(agent: Logs) -> None:
    agent.replies = [[a_chunk("a")]]

    assert "shop.typo" in str(CliRunner().invoke(app, ["logs", "shop.web", "shop.typo"]).exception)
    assert "only one stack" in str(CliRunner().invoke(app, ["logs", "shop.web", "bank.web"]).exception)


def test_following_resumes_at_the_cursor_and_reads_on_after_the_task_has_ended(agent: Logs) -> None:
    agent.replies = [[a_chunk("1", cursor="a")], [], [a_chunk("2", cursor="b")], [a_chunk("3")]]

    shown = CliRunner().invoke(app, ["logs", "-f", TASK])

    assert shown.stdout == "1\n2\n3\n"
    assert [query.get("cursor") for query in agent.queries] == [None, "a", "a", "b"]
    assert "follow" not in agent.queries[-1]
    assert "interrupted" in shown.stderr and "resumed" in shown.stderr


def test_each_task_has_a_color_and_only_color_escapes_pass_through(capsys: pytest.CaptureFixture[str]) -> None:
    printer = LogPrinter(lambda source: source.task, color=True)

    for task, text in (("a", "\x1b]52;c;eA==\x07\x1b[2Jx"), ("b", "\x1b[31mred")):
        printer.print_chunk(a_chunk(text, task=task))

    assert capsys.readouterr().out == "\x1b[36ma\x1b[0m  x\n\x1b[32mb\x1b[0m  \x1b[31mred\x1b[0m\n"
