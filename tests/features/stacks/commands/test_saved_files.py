"""Files as people save them give the right values, or an error with the line and the cause."""

import json
import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet._util.text_files import UnreadableFile
from swarmlet.compose import ParsedStack, check_stack
from swarmlet.features.backups.commands.repository_options import read_access
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.projects.commands.compose_files import read_compose_files
from swarmlet.node.config.loader import ConfigFile
from swarmlet.node.config.token_file import load_token

RUN = "from swarmlet.main.entry import main; main()"
WEB = "services:\n  web:\n    image: nginx\n"
ENVIRONMENT = WEB + "    environment:\n"
ENV = "# Für den Shop\nA=Müller\nB=two\n"
VALUES = {"A": "Müller", "B": "two"}
SAVERS: dict[str, Callable[[str], bytes]] = {
    "UTF-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: ("\ufeff" + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "UTF-16 big-endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
}
each_saver = pytest.mark.parametrize("save", SAVERS.values(), ids=list(SAVERS))


def parse(folder: Path, files: dict[str, bytes]) -> ParsedStack:
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return check_stack(*read_compose_files([folder / "compose.yaml"], environment={}, stack="shop"))


@each_saver
@pytest.mark.parametrize(
    "texts",
    [
        {"compose.yaml": ENVIRONMENT + "      A: Müller\n      B: two\n"},
        {"compose.yaml": ENVIRONMENT + "      - A\n      - B\n", ".env": ENV},
        {"compose.yaml": WEB + "    env_file: web.env\n", "web.env": ENV},
        {"compose.yaml": WEB + "    env_file: [{path: web.env, format: raw}]\n", "web.env": ENV},
        {"compose.yaml": "include: [web.yaml]\n", "web.yaml": WEB + "    env_file: .env\n", ".env": ENV},
    ],
)
def test_project_is_read(tmp_path: Path, texts: dict[str, str], save: Callable[[str], bytes]) -> None:
    parsed = parse(tmp_path, {name: save(text) for name, text in texts.items()})

    assert parsed.services["web"].template.environment == VALUES


@each_saver
def test_ignore_file_keeps_dot_env_out_of_a_build(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    texts = {"compose.yaml": "services: {web: {build: .}}", "Dockerfile": "FROM scratch\n", ".env": "A=1\n"}
    texts[".dockerignore"] = ".env\n*.log\n"
    build = parse(tmp_path, {name: save(text) for name, text in texts.items()}).builds["web"]

    context = BuildContext(build, tmp_path, {}, ())

    assert not context.contains(tmp_path / ".env") and context.dockerfile == "FROM scratch\n"


@each_saver
def test_password_token_and_configuration_are_read(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    password = "0123456789abcdef" * 2
    file = tmp_path / "file"
    file.touch(0o600)
    file.write_bytes(save(f"{password}\n"))

    assert read_access("/backups", file, None, None, None).password == password
    assert load_token(file) == password
    assert ConfigFile.read(file).text.rstrip() == password


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (f"\n{ENV}".encode("cp1252"), r"\.env:2: is not UTF-8 text, because of the byte 0xFC: save the file as UTF-8"),
        ("A=1\r\n".encode("utf-16-le"), r"\.env:1: has a NUL byte, like a binary file or UTF-16 without"),
        (b"A=1\r\n" + "B=2\r\n".encode("utf-16-le"), r"\.env:2: has a NUL byte"),
        ("A=1\nB=2".encode("utf-16")[:-1], r"\.env:2: is not UTF-16 text"),
    ],
)
def test_undecodable_file_is_refused_with_its_line(tmp_path: Path, content: bytes, error: str) -> None:
    with pytest.raises(UnreadableFile, match=error):
        parse(tmp_path, {"compose.yaml": WEB.encode(), ".env": content})


@pytest.mark.parametrize(
    ("lines", "line", "cause"),
    [
        ("      - A = 1\n", 5, "the name 'A ' begins or ends with a space"),
        ("      - \xa0A=1\n", 5, "U+00A0 (no-break space)"),
        ("      - A\u200b=1\n", 5, "U+200B (zero width space)"),
        ("      - A=1\n\xa0\xa0\xa0\xa0\xa0\xa0- B=2\n", 6, "U+00A0 (no-break space)"),
        ("      - A=1\n      -\xa0B=2\n      - C=3\n", 6, "U+00A0 (no-break space)"),
        ("      A: 1\n\xa0\xa0\xa0\xa0\xa0\xa0B: 2\n", 6, "U+00A0 (no-break space)"),
        ("      A:\xa01\n", 5, "U+00A0 (no-break space)"),
        ("      A:\xa01\n      B: 2\n", 5, "U+00A0 (no-break space)"),
        ("      A: 1\n      B:\u202f2\n", 6, "U+202F (narrow no-break space)"),
    ],
)
def test_stray_space_is_named(tmp_path: Path, lines: str, line: int, cause: str) -> None:
    (error,) = parse(tmp_path, {"compose.yaml": (ENVIRONMENT + lines).encode()}).errors

    assert error.place.line == line and cause in error.message


def test_no_break_space_within_a_value_stays(tmp_path: Path) -> None:
    lines = "      A: Prix:\xa05\n      B: |\n        \xa0a\n"

    parsed = parse(tmp_path, {"compose.yaml": (ENVIRONMENT + lines).encode()})

    assert parsed.services["web"].template.environment == {"A": "Prix:\xa05", "B": "\xa0a\n"}


def test_variables_of_a_build_are_reported_without_their_values(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {build: {context: ., args: [TOKEN, PROXY]}}}")

    inputs = read_compose_files([tmp_path / "compose.yaml"], environment={"TOKEN": "a"}, stack="shop").given

    assert inputs.indirect_variables == {"PROXY": False, "TOKEN": True} and not inputs.variables


def test_routes_of_labels_are_counted_before_they_are_compared(tmp_path: Path) -> None:
    hosts = [" || ".join(f"Host(`h{n}.r{router}.test`)" for n in range(401)) for router in range(5)]
    labels = {f"traefik.http.routers.r{router}.rule": rule for router, rule in enumerate(hosts)}
    service = {"image": "a", "expose": [80], "labels": {"traefik.enable": "true", **labels}}

    (error,) = parse(tmp_path, {"compose.yaml": json.dumps({"services": {"web": service}}).encode()}).errors

    assert "more than 2,000 routes" in error.message


def test_saved_output_is_utf8_in_an_ascii_locale(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_bytes((ENVIRONMENT + "      A: Müller\u202e\n").encode())
    environment = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-c", RUN, "config", "shop"]

    text = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=True).stdout
    document = subprocess.run([*command, "-o", "json"], cwd=tmp_path, env=environment, capture_output=True, check=True)

    assert "Müller\u202e".encode() in text
    assert json.loads(document.stdout)["services"]["web"]["environment"] == {"A": "Müller\u202e"}


CPU_S_MAX = 2
MEMORY_BYTES_MAX = 200 << 20
DUMP_BYTES = 1536 << 20


def merges(levels: int) -> str:
    lines = [f"x-{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 10)}]}}\n" for n in range(1, levels + 1)]
    return "x-0: &a0 {}\n" + "".join(lines) + WEB


def services(body: str) -> str:
    return "services:\n  s0: {image: a}\n" + "".join(f"  s{n}: {body}\n" for n in range(1, 10_000))


CONFIG = "config shop --quiet"
AGENT = "agent --config node.toml"
LARGE_INPUTS: dict[str, tuple[str, Callable[[], dict[str, str | int]], str]] = {
    "empty merges": (CONFIG, lambda: {"compose.yaml": merges(9)}, "more than 100,000 values"),
    "services": (CONFIG, lambda: {"compose.yaml": services("{image: a, environment: [A=1, B=2]}")}, "10,000 services"),
    "extends": (CONFIG, lambda: {"compose.yaml": services("{extends: s0}")}, "10,000 services"),
    "dump": (CONFIG, lambda: {"compose.yaml": DUMP_BYTES}, "larger than 1 MiB"),
    "dump as env_file": (CONFIG, lambda: {"compose.yaml": WEB + "    env_file: a", "a": DUMP_BYTES}, "larger than 1"),
    "dump as .env": (CONFIG, lambda: {"compose.yaml": WEB, ".env": DUMP_BYTES}, "larger than 1 MiB"),
    "references": (CONFIG, lambda: {"compose.yaml": f"x-a: {'$a' * 400_000}\n{WEB}"}, "50,000 dollar signs"),
    "lines": (CONFIG, lambda: {"compose.yaml": WEB, ".env": "A=\n" * 300_000}, "10,000 variables"),
    "nested arrays": (AGENT, lambda: {"node.toml": "a = " + "[" * 5000 + "]" * 5000}, "nested too deeply"),
    "long key": (AGENT, lambda: {"node.toml": "a." * 100_000 + "a = 1"}, "more than 32 parts"),
}


def limit_resources() -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))


@pytest.mark.cluster
@pytest.mark.alone  # on shared cores, other tests can double a process's CPU time
@pytest.mark.parametrize("name", LARGE_INPUTS)
def test_large_input_is_refused_within_two_seconds_and_200_mib(tmp_path: Path, name: str) -> None:
    arguments, make_files, cause = LARGE_INPUTS[name]
    for filename, content in make_files().items():
        with (tmp_path / filename).open("w") as file:
            file.truncate(content) if isinstance(content, int) else file.write(content)

    command = [sys.executable, "-c", RUN, *arguments.split()]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, check=False, preexec_fn=limit_resources
    )

    output = done.stdout + done.stderr
    assert done.returncode in (1, 2) and cause in output and len(output.splitlines()) <= 2, output
