"""Tests for the conversion of version 1's configuration."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from swarmlet.migrations.v1.config import (
    REMOVED_KEYS,
    convert_config,
    convert_settings,
    list_obstacles,
    list_setting_obstacles,
)
from swarmlet.node.config import Config
from swarmlet.node.config.loader import ConfigFile
from tests.migrations.v1.old_code import run_old_code

HEAD = '# Rack 4.\nname = "one"  # its label\naddress = "10.0.0.1"\n'
LIST_DEFAULTS = """
import json
from pydantic import BaseModel
from swarmlet.node.config.settings import ConfigValues

def list_defaults(model, prefix=""):
    for name, field in model.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from list_defaults(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + name, repr(field.get_default(call_default_factory=True))

print(json.dumps(dict(list_defaults(ConfigValues))))
"""


@pytest.mark.parametrize(
    ("old", "present"),
    [
        ("[proxy]\ndirect = false\ncores = 2\n", "[proxy]\ncores = 2\n"),
        ("[proxy]\r\ndirect = false\r\ncores = 2\r\n", "[proxy]\ncores = 2\n"),
        ('[ proxy ]  # fast\n"direct" = false', "[proxy]\n"),
        ("proxy.direct = false\nproxy.cores = 2\n", "proxy.cores = 2\n"),
        ("proxy = { direct = false, cores = 2, dynamic_ports = [1, 2] }\n", "proxy = {cores=2, dynamic_ports=[1,2]}"),
        ('[proxy]\nunencrypted_networks = [\n  "10.1.0.0/16",  # office\n]\ncores = 2\n', "proxy.cores = 2"),
        ('[audit]\nsink_token_file = "t"\nsink_ca_file = "c"\nsize_max = "2MiB"\n', 'audit.size_max = "2MiB"'),
        ('[labels]\ndirect = "yes"\n[proxy]\ndirect = false\n', '[labels]\ndirect = "yes"\n[proxy]\n'),
        ('[labels]\nnote = """\n[proxy]\ndirect = false\n"""\n', 'labels.note = "[proxy]\\ndirect = false\\n"'),
        (
            '[[ingress.certificates]]\ncert = "a"\nkey = "b"\n[proxy]\ndirect = false\n',
            'ingress.certificates = [{cert = "a", key = "b"}]\n[proxy]',
        ),
    ],
)
def test_unused_removed_keys_go_and_everything_else_stays(old: str, present: str) -> None:
    converted = convert_config(HEAD + old)

    assert list_obstacles(HEAD + old) == []
    assert converted.startswith(HEAD)
    assert tomllib.loads(converted) == tomllib.loads(HEAD + present)
    assert Config.parse(ConfigFile(Path("node.toml"), converted)).name == "one"
    assert convert_config(converted) == converted


def test_a_removed_key_becomes_a_comment_in_its_place() -> None:
    old = "[proxy]\n# Too new.\ndirect = false  # for now\ncores = 2\n"

    assert convert_config(old) == "[proxy]\n# Too new.\n# direct = false  # for now\ncores = 2\n"


@pytest.mark.parametrize("text", [HEAD, HEAD + "[updates]\r\ndelay='1d'", "", "name = "])
def test_a_present_or_invalid_file_is_unchanged(text: str) -> None:
    assert convert_config(text) == text


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("[proxy]\ndirect = true", "proxy.direct"),
        ('audit = { sink = "https://logs.example.org" }', "audit.sink"),
        ('[ingress]\nacme.dns_command = "/etc/swarmlet/dns"', "ingress.acme.dns_command"),
        ('logs.sink = "https://logs.example.org/v1?token=hush-hush-hush"', "logs.sink"),
    ],
)
def test_a_removed_feature_in_use_is_an_obstacle(text: str, key: str) -> None:
    (obstacle,) = list_obstacles(text)

    assert obstacle.startswith(f"{key} ")
    assert "hush" not in obstacle


def test_the_clusters_settings_follow_the_same_rules() -> None:
    kept = {"alerts.disk_hours": "5.0", "ingress.acme.email": '"ops@example.org"'}
    values = {**kept, "ingress.acme.dns_command": '"/etc/swarmlet/dns"'}

    assert list_setting_obstacles(kept) == []
    assert "ingress.acme.dns_from" in "".join(list_setting_obstacles(values))
    assert convert_settings(values) == kept


@pytest.mark.cluster
def test_every_key_of_the_real_old_model_keeps_its_default_or_is_listed_as_removed() -> None:
    old_defaults = json.loads(run_old_code(LIST_DEFAULTS))
    defaults = json.loads(subprocess.check_output([sys.executable, "-c", LIST_DEFAULTS]))

    assert old_defaults.keys() - defaults.keys() == REMOVED_KEYS.keys()
    changed_keys = {key for key, default in old_defaults.items() if defaults.get(key, default) != default}
    assert changed_keys == {"scanning.grype_image"}  # it follows grype's releases, and the changelog has the step
