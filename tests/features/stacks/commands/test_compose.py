"""`swarmlet config --quiet` and what `deploy` sends, with real files and no agent."""

import base64
import io
import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from swarmlet._util.text_files import UnreadableFile
from swarmlet.compose import CONTENT_BYTES_MAX
from swarmlet.features.projects.commands.compose_files import build_deploy_request, read_compose_files
from swarmlet.main.cli import app

RUN = CliRunner()


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a stack of several files."""
    folder = tmp_path / "shop"
    files = {
        "compose.yaml": "include: [db/db.yaml]\nservices:\n  web:\n    image: 'nginx:$TAG'\n    env_file: web.env\n"
        "    volumes: ['./web.env:/www']\n",
        "production.yaml": "services: {web: {user: '7', profiles: [live]}}\n",
        "db/db.yaml": "services: {db: {image: 'postgres:$DB', secrets: [key]}}\nsecrets: {key: {file: key.bin}}\n",
        "db/.env": "DB=16\n",
        "web.env": "A=$FROM_SHELL\n",
        ".env": "TAG=1\nCOMPOSE_PROFILES=live\n",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "db/key.bin").write_bytes(b"\0\xff")
    monkeypatch.setenv("FROM_SHELL", "yes")
    monkeypatch.delenv("COMPOSE_PROFILES", raising=False)
    return folder


def test_a_request_holds_all_that_the_files_need(shop: Path) -> None:
    paths = [shop / "compose.yaml", shop / "production.yaml"]
    request = build_deploy_request(read_compose_files(paths, ["more", "live"]).given)

    assert request.filename == "compose.yaml"
    assert [(override.filename, override.compose) for override in request.overrides] == [
        ("production.yaml", (shop / "production.yaml").read_text())
    ]
    assert set(request.files) == {"db/db.yaml", "db/.env", "web.env"}
    assert request.contents == {"db/key.bin": base64.b64encode(b"\0\xff").decode()}
    assert request.variables == {"TAG": "1", "FROM_SHELL": "yes"}
    assert (request.profiles, request.folder) == (["live", "more"], str(shop))


def test_env_file_dev_null_disables_an_included_files_dotenv(shop: Path) -> None:
    (shop / "compose.yaml").write_text("include: [{path: db/db.yaml, env_file: /dev/null}]\n")
    (shop / "db/db.yaml").write_text("services: {db: {image: 'postgres:${DB:-17}'}}\n")

    assert read_compose_files([shop / "compose.yaml"]).given.files.keys() == {"db/db.yaml", "/dev/null"}


def test_the_stack_s_name_may_be_in_a_path(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {image: x, env_file: '$COMPOSE_PROJECT_NAME.env'}}")
    (tmp_path / "shop.env").write_text("A=1")

    assert read_compose_files([tmp_path / "compose.yaml"], stack="shop").given.files == {"shop.env": "A=1"}


def test_request_repr_hides_secrets(shop: Path) -> None:
    files = read_compose_files([shop / "compose.yaml"]).given

    for value in (files, build_deploy_request(files)):
        assert base64.b64encode(b"\0\xff").decode() not in repr(value)


def test_a_content_that_is_too_large_is_not_read_to_its_end(shop: Path) -> None:
    (shop / "db/key.bin").write_bytes(b"x" * (CONTENT_BYTES_MAX + 1000))

    sent = read_compose_files([shop / "compose.yaml"]).given.contents["db/key.bin"]

    assert len(base64.b64decode(sent)) == CONTENT_BYTES_MAX + 1


def test_an_unreadable_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "latin.yaml").write_bytes(b"name: caf\xe9\n")

    with pytest.raises(UnreadableFile, match=r"latin\.yaml:1: is not UTF-8 text"):
        read_compose_files([tmp_path / "latin.yaml"])
    with pytest.raises(UnreadableFile, match=r"nothing\.yaml: No such file"):
        read_compose_files([tmp_path / "nothing.yaml"])


def test_non_utf8_standard_input_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"name: caf\xe9\n"), encoding="utf-8"))

    with pytest.raises(UnreadableFile, match=r"^-:1: is not UTF-8 text"):
        read_compose_files([Path("-")])


@pytest.mark.parametrize(
    "text",
    [
        "services: {web: {image: x, env_file: LONG}}",
        "services: {web: {image: x, secrets: [key]}}\nsecrets: {key: {file: LONG}}",
    ],
)
def test_inaccessible_file_is_named_in_the_error(tmp_path: Path, text: str) -> None:
    """Stands in for an inaccessible directory: an overlong name fails even for root."""
    long = 300 * "x"
    (tmp_path / "compose.yaml").write_text(text.replace("LONG", long))

    with pytest.raises(UnreadableFile, match=rf"{long}: File name too long: specify a readable file"):
        read_compose_files([tmp_path / "compose.yaml"])


def test_unreadable_dotenv_symlink_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / ".env").symlink_to(300 * "x")
    (tmp_path / "compose.yaml").write_text("services: {web: {image: x}}")

    with pytest.raises(UnreadableFile, match=r"\.env: File name too long"):
        read_compose_files([tmp_path / "compose.yaml"])


def test_a_good_file_is_accepted_with_its_warnings(shop: Path) -> None:
    done = RUN.invoke(app, ["config", "--quiet", "-f", str(shop / "compose.yaml"), "-f", str(shop / "production.yaml")])

    assert done.exit_code == 0
    first, verdict = done.stdout.splitlines()
    assert first.startswith(
        f"{shop}/compose.yaml:6:15: warning: services.web.volumes[0]: is sent as read-only configuration"
    )
    assert verdict.endswith("production.yaml: accepted, 1 warning")


def test_all_errors_are_reported(tmp_path: Path) -> None:
    (tmp_path / "one.yaml").write_text("services:\n  web: {image: x, user: 7, prots: []}\n")

    done = RUN.invoke(app, ["config", "--quiet", "-f", str(tmp_path / "one.yaml")])

    assert done.exit_code == 1
    places = [line.removeprefix(f"{tmp_path}/").partition(" ")[0] for line in done.stdout.splitlines()]
    assert places == ["one.yaml:2:25:", "one.yaml:2:28:", "one.yaml:"]
    assert "one.yaml: refused, 2 errors, 0 warnings" in done.stdout


def test_findings_are_available_as_json(tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text("services:\n  web: {image: x, runtime: runc, colour: blue}\n")

    done = RUN.invoke(app, ["config", "--quiet", "-f", str(file), "--output", "json"])

    assert done.exit_code == 1
    view = json.loads(done.stdout)
    assert (view["files"], view["accepted"]) == ([str(file)], False)
    assert [
        (finding["severity"], finding["line"], finding["column"], finding["key"]) for finding in view["findings"]
    ] == [
        ("error", 2, 34, "services.web.colour"),
        ("warning", 2, 19, "services.web.runtime"),
    ]


def test_a_file_that_is_not_there_is_a_usage_error(tmp_path: Path) -> None:
    assert RUN.invoke(app, ["config", "--quiet", "-f", str(tmp_path / "nothing.yaml")]).exit_code == 2


def test_printing_and_validating_share_one_parse_and_so_name_a_file_alike(tmp_path: Path) -> None:
    path = tmp_path / "compose.yaml"
    path.write_text("services: {web: {image: web, ports: [x]}}\n")

    validated = RUN.invoke(app, ["config", "--quiet", "-f", str(path), "shop"])
    printed = RUN.invoke(app, ["config", "-f", str(path), "shop"])

    assert f"{path}:1:" in validated.output and str(printed.exception).startswith(f"{path}:1:")
