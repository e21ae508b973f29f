"""YAML as Compose reads it: YAML 1.2 types, anchors, merge keys and expansion limits."""

import pytest
import yaml

from swarmlet.compose import ComposeError
from swarmlet.compose.tree import yaml_parser
from swarmlet.compose.tree.yaml_parser import FILE_BYTES_MAX
from tests.compose.compose_builders import a_file, a_service, a_template, parse, parse_error


@pytest.fixture(params=["libyaml", "pure"])
def _each_loader(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "pure":
        monkeypatch.setattr(yaml_parser, "_Loader", yaml.SafeLoader)


pytestmark = pytest.mark.usefixtures("_each_loader")


@pytest.mark.parametrize("word", ["on", "yes", "no", "y", "off", "22:22", "1_000", "0777x", "1e", "2001-01-01"])
def test_words_that_yaml_1_1_would_convert_stay_strings(word: str) -> None:
    assert a_template(f"user: {word}").user == word


def test_a_port_pair_is_no_sexagesimal_number() -> None:
    (port,) = a_template("ports: [22:22]").ports

    assert (port.published, port.target) == (22, 22)


@pytest.mark.parametrize("written", ["1.10", "0x10", "007", "true", "1e3", "on"])
def test_values_of_variables_stay_as_written(written: str) -> None:
    assert parse(a_file(f"environment: {{A: {written}}}")).services["web"].template.environment == {"A": written}


def test_an_explicit_string_tag_makes_a_string() -> None:
    assert a_template("user: !!str 1000").user == "1000"


def test_quoted_and_block_texts_are_strings() -> None:
    template = a_template('user: "1000"\ncommand: >-\n  echo\n  hi')

    assert (template.user, template.command) == ("1000", ("echo", "hi"))


def test_anchors_and_merge_keys_are_expanded() -> None:
    services = parse(
        """\
        x-base: &base
          image: base
          restart: "no"
          labels: &labels {tier: back}
        x-more: &more
          image: more
          user: app
        services:
          one:
            <<: *base
          two:
            <<: [*more, *base]
            labels:
              <<: *labels
              own: "1"
        """
    ).spec.services

    assert services["one"].template.image == "base"
    assert services["two"].template.image == "more"
    assert services["two"].template.user == "app"
    assert services["two"].template.labels == {"tier": "back", "own": "1"}


def test_own_keys_override_merged_keys_in_any_order() -> None:
    services = parse("services:\n  a: &a {image: a}\n  b: {image: b, <<: *a}\n  c: {<<: *a, image: c}\n").spec.services

    assert [service.template.image for service in services.values()] == ["a", "b", "c"]


def test_error_in_merged_content_is_reported_at_the_anchor() -> None:
    error = parse_error("x-a: &a {user: 7}\nservices:\n  web:\n    image: x\n    <<: *a\n")

    assert (error.place.line, error.key_path) == (1, "services.web.user")


def test_a_second_merge_key_is_refused() -> None:
    assert "write one: <<: [*a, *b]" in parse_error("x-a: &a {user: b}\nx-b:\n  <<: *a\n  <<: *a\n").message


def test_alias_bomb_is_rejected() -> None:
    lines = ["x-0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"x-{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 12)]

    error = parse_error("\n".join(lines))

    assert "more than 100,000 values once aliases are expanded" in error.message


def test_merge_key_bomb_is_rejected() -> None:
    keys = ", ".join(f"k{n}: 1" for n in range(100))
    lines = [f"x-0: &a0 {{{keys}}}"]
    lines += [f"x-{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 10)}]}}" for n in range(1, 12)]

    assert "more than 100,000 values" in parse_error("\n".join(lines)).message


@pytest.mark.parametrize("text", ["[" * 50_000, "- " * 50_000, "{a: " * 50_000])
def test_deep_nesting_is_refused_before_it_is_read(text: str) -> None:
    assert "nested deeper than 64 levels" in parse_error(text).message


def test_nesting_by_aliases_is_limited_too() -> None:
    lines = ["x-0: &a0 [x]"] + [f"x-{n}: &a{n} [*a{n - 1}]" for n in range(1, 100)]

    assert "nested deeper than 64 levels by aliases" in parse_error("\n".join(lines)).message


def test_a_file_over_the_limit_is_refused() -> None:
    assert "larger than 1 MiB" in parse_error("#" * (FILE_BYTES_MAX + 1)).message
    assert "larger than 1 MiB" in parse_error("ü" * (FILE_BYTES_MAX // 2 + 1)).message


def test_extension_keys_are_ignored_at_every_level() -> None:
    service = a_service(
        "x-note: [1]\ndeploy: {x-a: 1, resources: {x-b: {}}}\nhealthcheck: {x-c: 1, test: a}", rest="x-top: {a: 1}"
    )

    assert service == a_service("healthcheck: {test: a}")


def test_x_swarmlet_outside_a_service_is_refused() -> None:
    with pytest.raises(ComposeError, match=r"deploy\.x-swarmlet: would be ignored here"):
        parse(a_file("deploy: {x-swarmlet: {health: {}}}"))


def test_a_service_s_key_in_the_stack_s_x_swarmlet_is_refused() -> None:
    with pytest.raises(ComposeError, match=r"x-swarmlet\.health: unknown key"):
        parse(a_file(rest="x-swarmlet: {health: {}}"))


def test_user_chosen_names_may_start_with_the_extension_prefix() -> None:
    assert a_template("labels: {x-team: shop}").labels == {"x-team": "shop"}


def test_a_long_text_used_by_many_aliases_is_limited() -> None:
    text = "x-t: &t " + "x" * 500_000 + "\nx-u: [" + ", ".join(["*t"] * 20) + "]\nservices: {web: {image: x}}\n"

    assert "characters once aliases are expanded" in parse_error(text).message


@pytest.mark.parametrize("quote", ["'", '"'])
@pytest.mark.parametrize("last_line", ["  c: 3", "  c: Q3Q", "  c: [Q3Q, Q4Q]", "  c:\n    - Q80:80Q"])
def test_an_unclosed_quote_is_reported_where_it_opens(quote: str, last_line: str) -> None:
    text = f"x:\n  long: Qtwo\n    linesQ # fine\n  a: Qopen\n  b: 2\n{last_line}\n".replace("Q", quote)

    with pytest.raises(ComposeError, match=r"^compose.yaml:4:6: not valid YAML \(this quote is never closed\)"):
        yaml_parser.parse_yaml_tree(text, "compose.yaml")
