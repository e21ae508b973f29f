"""Tests that each config error is one line with the file, line, key, value and a hint."""

import pytest

from tests.node.config.config_builders import FILE, LOOPBACK, config_error_of


def test_an_unknown_key_suggests_the_nearest() -> None:
    error = config_error_of(LOOPBACK + "[proxy]\ndrain = 0.2\n")

    assert str(error) == f"{FILE}:4: proxy.drain = 0.2: is an unknown key; did you mean drain_s?"
    assert (error.file, error.key, error.value, error.line) == (FILE, "proxy.drain", "0.2", 4)


def test_misspelt_key_is_reported_before_the_missing_key() -> None:
    assert config_error_of('name = "a"\nadress = "127.0.0.1"\n').message == "is an unknown key; did you mean address?"


def test_key_in_the_wrong_section_names_the_right_section() -> None:
    in_raft = config_error_of(LOOPBACK + "podman_socket = 1\n")
    at_the_top = config_error_of(LOOPBACK + "[log]\nbootstrap = true\n")

    assert in_raft.message == "is an unknown key here; podman_socket belongs in [runtime]"
    assert at_the_top.message == "is an unknown key here; bootstrap belongs at the top, before the first [section]"


def test_unknown_key_without_a_close_match_lists_the_known_keys() -> None:
    assert config_error_of(LOOPBACK + "[log]\nzzz = 1\n").message == "is an unknown key; known here: level, format"


def test_missing_key_error_has_a_description_and_an_example() -> None:
    assert str(config_error_of('name = "a"\n')).startswith(
        f"{FILE}: address: is missing: The local IP address and port for peer traffic"
    )
    assert 'as in address = "10.77.0.1:8421"' in config_error_of('name = "a"\n').message


@pytest.mark.parametrize(
    ("text", "key", "message"),
    [
        ('bootstrap = "yes"', "bootstrap", "must be true or false"),
        ("runtime.workers = 3.5", "runtime.workers", "must be a whole number"),
        ("ingress.http_port = -1", "ingress.http_port", "must be greater than or equal to 0"),
        ("cluster = 5", "cluster", 'must be text in "quotes"'),
        ('cluster = "Big Cluster"', "cluster", "must be 1 to 63 of a-z"),
        ('join = "127.0.0.1"', "join", "must be a list"),
        ('join = ["127.0.0.2", "node3:8421"]', "join[1]", "must be an IP address with or without a port"),
        ('join = ["node3:8421"]', "join[0]", "not a host name"),
        ('advertise = "10.0.0.1:99999"', "advertise", "a port is a number from 1 to 65535"),
        ("advertise = 8421", "advertise", "must be an IP address"),
        ("data_dir = 5", "data_dir", "must be a path in quotes"),
        ('data_dir = ""', "data_dir", "must be a path in quotes"),
        ("labels = { zone = 1 }", "labels.zone", 'must be text in "quotes"'),
        ("api = 1", "api", "must be a table: write [api] with its keys below"),
        ('[log]\nlevel = "loud"', "log.level", "must be 'debug', 'info', 'warning' or 'error'"),
        ('[ingress]\nacme = { mail = "a@b.c" }', "ingress.acme.mail", "is an unknown key; did you mean email?"),
        ('[ingress]\nacme = { directory = "ca" }', "ingress.acme.directory", "must be a URL, as in"),
        ('[ingress]\ncertificates = [{ cert = "a.pem" }]', "ingress.certificates[0].key", "is missing"),
        ("[timeouts]\ngossip_scale = 0", "timeouts.gossip_scale", "must be greater than or equal to 1"),
        ("[timeouts]\ngossip_scale = nan", "timeouts.gossip_scale", "must be"),
        ('[timeouts]\ngossip_scale = "0.1"', "timeouts.gossip_scale", "must be a number"),
        ("[resources]\ndevices = { gpu = -1 }", "resources.devices.gpu", "must be a device count from 0 to 10000, or"),
        ('[resources]\ndevices = { gpu = ["gpu0"] }', "resources.devices.gpu", 'CDI names like "nvidia.com/gpu=0"'),
        (
            '[resources]\ndevices = { gpu = ["/dev/a", "/dev/a"] }',
            "resources.devices.gpu",
            "lists the same device twice",
        ),
        (
            '[resources]\ndevices = { gpu = [{ name = "/dev/a", id = "x" }, { name = "/dev/b", id = "x" }] }',
            "resources.devices.gpu",
            "gives two devices the same id",
        ),
        ('[resources]\ndevices = { gpu = [{ id = "x" }] }', "resources.devices.gpu", 'or { name = "/dev/ttyUSB0", id'),
        (
            f"[resources]\ndevices = {{ gpu = {[f'/dev/{number}' for number in range(65)]} }}",
            "resources.devices.gpu",
            "lists 65 devices, at most 64 named devices per kind are allowed",
        ),
        (
            '[resources]\ndevices = { gpu = ["/dev/a"], tpu = ["/dev/a"] }',
            "resources.devices",
            "lists /dev/a under two device kinds, so two tasks could get it",
        ),
        ('[resources]\nmemory = "lots"', "resources.memory", "must be a number of bytes, or a size"),
        ("[ingress]\nhttp_port = 70000", "ingress.http_port", "must be less than or equal to 65535"),
        ("[ingress]\nhttps_port = 80", "ingress.https_port", "is the same as http_port: use another port"),
        ("[ingress]\nhttp_port = 8421", "ingress.http_port", "conflicts with this node's own ports"),
        ('[ingress]\ntrusted_proxies = ["10.0.0.1/8"]', "ingress.trusted_proxies[0]", "must be a CIDR range"),
        ('[proxy]\nlisten_address = "eth0"', "proxy.listen_address", "must be an IP address without a port"),
        (
            '[runtime]\npodman_socket = "/run/p.sock"',
            "runtime.podman_socket",
            "must be the absolute path of a Unix socket",
        ),
    ],
)
def test_invalid_value_error_describes_the_expected_value(text: str, key: str, message: str) -> None:
    error = config_error_of(LOOPBACK + text + "\n")

    assert error.key == key
    assert message in error.message
    assert error.line == len((LOOPBACK + text).splitlines())


def test_a_syntax_error_has_its_line_and_column() -> None:
    assert str(config_error_of(LOOPBACK + "join = [1,,]\n")) == f"{FILE}:3: column 11 is not valid TOML: Invalid value"
    assert str(config_error_of(LOOPBACK + 'cluster = "a')).startswith(f"{FILE}:3: ")


def test_a_long_value_is_cut_so_that_the_error_stays_one_line() -> None:
    assert len(str(config_error_of(LOOPBACK + f'cluster = "{"X" * 500}\\n"\n'))) < 300


@pytest.mark.parametrize(
    ("text", "key", "words"),
    [
        (
            'bootstrap = true\njoin = ["127.0.0.2"]',
            "bootstrap",
            "can't be combined with join: bootstrap creates a new cluster",
        ),
        ('join = ["127.0.0.1:8421"]', "join", "lists only this node"),
        ('advertise = "0.0.0.0"', "advertise", "not an address that peers can reach"),
        ('[api]\ncert_file = "api.crt"', "api.cert_file", "give both"),
        ('[api]\nlisten = "127.0.0.1:8421"', "api.listen", "conflicts with this node's peer address"),
        ('[api]\nlisten = "127.0.0.1:8422"', "api.listen", "and the three ports above it"),
        ('[api]\nlisten = "127.0.0.1:8424"', "api.listen", "and the three ports above it"),
        (f'[api]\nunix = "/{"x" * 107}"', "api.unix", "at most 107 bytes"),
    ],
)
def test_conflicting_settings_are_reported_at_the_key_to_change(text: str, key: str, words: str) -> None:
    error = config_error_of(LOOPBACK + text + "\n")

    assert error.key == key
    assert words in error.message


def test_a_join_token_needs_peers_excludes_bootstrap_and_is_never_shown() -> None:
    own = 'name = "a"\naddress = "10.77.0.1"\n'
    for text, reported in {
        'join_token = "swjoin1-secret"': "needs join",
        'join_token = "swjoin1-secret"\nbootstrap = true': "can't be combined with join_token",
        'jointoken = "swjoin1-secret"': "join_token",
    }.items():
        error = config_error_of(own + text)

        assert reported in error.message
        assert "secret" not in str(error)


@pytest.mark.parametrize("line", ['key_file = "cluster.key"', "bootstrap_expect = 3"])
def test_the_settings_of_a_shared_key_are_unknown(line: str) -> None:
    assert "unknown key" in config_error_of(LOOPBACK + line).message
