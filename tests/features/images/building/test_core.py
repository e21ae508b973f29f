"""Ignore rules, Dockerfile rewriting and redaction. tests/system/test_builds.py checks them against real engines."""

import json

import pytest

from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.core.arguments import create_build_redactor, remove_arguments
from swarmlet.features.images.building.core.dockerfile import adapt_to_podman, is_safe_trigger, prepare_for_node
from swarmlet.features.images.building.core.ignore import IgnoreRules


@pytest.mark.parametrize(
    ("rules", "excluded", "kept"),
    [
        ("# a\n/b/\n./c", "b b/x c", "a x/b bb"),
        ("*/temp*", "a/temp a/temporary/x", "temp a/b/temp"),
        ("**/*.go", "a.go a/b/c.go", "ago a.gox"),
        ("a/**", "a/b a/b/c", "a ab"),
        ("temp?\n[a-c]x\n\\*", "tempa bx *", "temp dx z"),
        ("*.md\n!README*.md\nREADME-secret.md", "a.md README-secret.md", "README.md docs/a.md"),
        ("*\n!keep", "drop .git/x", "keep keep/x"),
    ],
)
def test_ignore_rules_follow_docker(rules: str, excluded: str, kept: str) -> None:
    paths = f"{excluded} {kept}".split()

    assert list(filter(IgnoreRules(rules).excludes, paths)) == excluded.split()


def keys_of(dockerfile: str, version: str = "") -> list[str]:
    rewritten = adapt_to_podman(dockerfile, "shop", "", lambda source: source + version)
    return [line for line in rewritten.splitlines() if line.startswith("ARG SWARMLET")]


def test_ordinary_dockerfile_is_unchanged() -> None:
    text = "# syntax=x\nFROM a\n\nRUN a \\\n  # why\n  b $((1<<2))\nCOPY <<E /f\nRUN --mount=type=bind x\nE\n"

    assert adapt_to_podman(text, "shop", "", str) == text


@pytest.mark.parametrize("mount", ["type=bind,source=f,target=/f", "target=/src", "from=first,target=/f"])
def test_bind_mount_gets_a_key_that_follows_its_files(mount: str) -> None:
    """containers/buildah#5400"""
    text = f"FROM a\nrun \\\n  --mount={mount} make"

    assert keys_of(text, "old") == keys_of(text, "old") != keys_of(text, "new")


@pytest.mark.parametrize("form", ["<<E\necho {}\nE", "cat <<-'A' <<B\n\tx\n\tA\n{}\nB"])
def test_heredoc_gets_a_key_that_follows_its_text(form: str) -> None:
    """containers/buildah#5656"""
    old, new = (keys_of(f"FROM a\nARG A=1\nRUN {form.format(argument)}\nRUN true") for argument in ("old", "new"))

    assert len(old) == 1 and old != new


def test_cache_mounts_get_a_harmless_id_for_each_stack() -> None:
    text = "RUN --mount=type=cache,id=../../etc,target=/c true\n"

    assert adapt_to_podman(text, "shop", "", str) != adapt_to_podman(text, "bank", "", str)
    assert "../" not in adapt_to_podman(text, "shop", "", str)


@pytest.mark.parametrize(
    ("before", "target"),
    [
        ("FROM a\nWORKDIR /app", "/app/f"),
        ("FROM a AS s\nWORKDIR /\nWORKDIR src\nFROM b\nWORKDIR /b\nFROM s", "/src/f"),
        ("FROM a\nWORKDIR $HOME/x", "$HOME/x/f"),
        ("FROM a\nWORKDIR /a\nFROM b\nWORKDIR below-the-unknown", "f"),
    ],
)
def test_relative_mount_target_starts_at_the_working_directory(before: str, target: str) -> None:
    text = adapt_to_podman(f"{before}\nRUN --mount=type=bind,source=f,target=f cat f", "shop", "", str)

    assert text.endswith(f"RUN --mount=type=bind,source=f,target={target} cat f\n")


@pytest.mark.parametrize(
    "line", ["ADD http://a/b /b", 'ADD --chmod=7 ["f", "https://a", "/"]', "ADD ${URL} /b", "ONBUILD ADD http://a /"]
)
def test_node_downloads_nothing_in_the_hosts_network(line: str) -> None:
    prepare_for_node("FROM a\nADD ./$FILE app-$V.tar $HOME\nONBUILD COPY . /app", {}, "shop")
    with pytest.raises(ActionFailed, match="build on your machine"):
        prepare_for_node(f"FROM a\n{line}", {}, "shop")


@pytest.mark.parametrize(
    "trigger",
    [
        "add http://a /",
        "COPY --from=x / /",
        "COPY --chown=a --$F / /",
        "RUN true\nADD http://a /",
        "COPY \\",
        " ADD a b",
    ],
)
def test_trigger_that_may_download_or_read_another_image_is_unsafe(trigger: str) -> None:
    assert is_safe_trigger("COPY --chown=a:b . /app") and is_safe_trigger("RUN make --from=here")
    assert not is_safe_trigger(trigger)


def test_arguments_become_defaults_in_every_stage() -> None:
    text = prepare_for_node('ARG A=1\nFROM a\nARG B="x y" \\\n A\n', {"A": '$"', "http_proxy": "p"}, "shop")

    assert text.splitlines() == [
        *('ARG A="\\$\\""', "FROM a", "LABEL io.swarmlet.build-cache=shop", "ARG SWARMLET_BUILD_NODE"),
        'ARG http_proxy="p"',
        *('ARG B="x y"', 'ARG A="\\$\\""'),
    ]


def test_argument_cannot_add_instructions() -> None:
    with pytest.raises(ActionFailed, match="has several lines"):
        prepare_for_node("ARG A", {"A": "\nRUN true"}, "shop")


def test_output_is_masked_line_by_line() -> None:
    mask = create_build_redactor({"N": "1", "TOKEN": "hunter22"}, [b"pin\n", b"first line\nsecond line"]).redact

    assert mask("STEP 1/2: N=1 hunter22 pin second line") == "STEP 1/2: N=(hidden) (hidden) (hidden) (hidden)"


def test_configuration_loses_the_arguments_but_keeps_the_environment() -> None:
    steps = [{"created_by": "|2 N=1 TOKEN=a b c d /bin/sh -c make"}]
    config = {"config": {"Env": ["N=1"]}, "container_config": {"Cmd": ["TOKEN=a b c d"]}, "history": steps}

    redacted = remove_arguments(json.dumps(config).encode(), {"N": "1", "TOKEN": "a b c d"})

    assert json.loads(redacted) == {
        "config": {"Env": ["N=1"]},
        "history": [{"created_by": "|2 N=(hidden) TOKEN=(hidden) /bin/sh -c make"}],
    }
