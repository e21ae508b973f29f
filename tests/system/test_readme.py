"""Run the README's Compose file, configuration files and commands verbatim on fresh hosts.

The README's output is checked too. `…` in it matches anything, and times and column widths may differ.
"""

import re
from collections.abc import Iterator

import pytest

from lab import distribution
from lab.cluster import ROOT, NotYet, eventually
from tests.system.fresh_hosts import CHECKOUT, PUBLIC_IMAGE, FreshHost, blocks, fresh_hosts

README = (ROOT / "README.md").read_text()
DEADLINE_S = 60.0
PROGRESS_LINE = re.compile(r" +[\d.]+ s .*")

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[FreshHost]]:
    """Three hosts, installed as in the tutorial, each with the README's Compose file."""
    (_, install), *_ = blocks(ROOT / "docs/getting-started.md")
    (compose_file,) = code_blocks("Deploy an application", "yaml")
    try:
        with fresh_hosts("trixie", 3, install) as installed:
            for host in installed:
                host.type(f"systemctl start podman.socket; podman import /root/image.tar {PUBLIC_IMAGE}")
                host.type("mkdir hello; echo no-progress-meter > ~/.curlrc")
                write_file(host, "hello/compose.yaml", compose_file)
            yield installed
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


def test_application_is_deployed_updated_and_rolled_back_on_one_host(hosts: list[FreshHost]) -> None:
    host = hosts[2]
    host.type("swarmlet init")

    run_transcript(host, "Deploy an application")

    host.type("sed -i s/Hello/Goodbye/ hello/compose.yaml")
    assert "web" in host.type(f"cd hello; {inline_command('swarmlet plan')}")
    host.type("cd hello; swarmlet deploy")
    wait_for_output(host, "curl localhost:8080", ["Goodbye"])
    host.type(inline_command("swarmlet rollback"))
    wait_for_output(host, "curl localhost:8080", ["Hello"])
    host.type(inline_command("swarmlet diagnose"))


def test_hosts_join_by_configuration_file_and_serve_the_api(hosts: list[FreshHost]) -> None:
    first, second = hosts[:2]
    subnet = first.address.removesuffix("1")
    first_config, second_config = (text.replace("10.77.0.", subnet) for text in code_blocks("Add hosts", "toml"))
    _, agent_commands = code_blocks("Add hosts", "sh")  # test_provisioning.py runs the commands for SSH
    start_first, start_second = (line.partition("#")[0] for line in agent_commands.splitlines())
    (remote_query,) = code_blocks("Query any peer", "sh")
    token_path = re.findall(r"writes a token to (\S+)", first_config)[0]

    write_file(first, "node1.toml", f'{first_config}[api]\nlisten = "{first.address}:8420"\n')
    first.type(f"{start_first} > /var/log/swarmlet.log 2>&1 &")
    token_file = first.root / token_path.lstrip("/")
    join_token = eventually("the token is written", token_file.read_text, DEADLINE_S)
    write_file(second, "node2.toml", second_config.replace("swjoin1-…", join_token.strip()))
    second.type(f"{start_second} > /var/log/swarmlet.log 2>&1 &")
    wait_for_output(second, "swarmlet status", ["…2 of 2 alive…"])

    run_transcript(second, "Deploy an application")
    run_transcript(first, "Query any peer")

    write_file(second, "ca.pem", first.type("swarmlet auth roots"))
    api_token = first.type("swarmlet auth token me --role viewer 2> /dev/null").strip()
    assert '"hello.web"' in second.type(f"SWARMLET_TOKEN={api_token}\n{remote_query.replace('10.77.0.', subnet)}")


def code_blocks(heading: str, language: str) -> list[str]:
    """Return the code blocks of one language in a section of the README."""
    section = README.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", section)


def inline_command(prefix: str) -> str:
    """Return the first command in the README's running text that starts with `prefix`."""
    return str(re.findall(rf"`({prefix}[^`]*)`", README)[0])


def write_file(host: FreshHost, name: str, text: str) -> None:
    """Write a private file into the directory in which the host runs commands."""
    path = host.root / CHECKOUT.lstrip("/") / name
    path.write_text(text)
    path.chmod(0o600)


def run_transcript(host: FreshHost, heading: str) -> None:
    """Run each `$ command` of a section, and check that it prints the lines below it."""
    (transcript,) = code_blocks(heading, "console")
    change_directory = ""
    for step in re.split(r"(?m)^\$ ", transcript)[1:]:
        command, *lines = step.splitlines()
        expected = [line for line in lines if not PROGRESS_LINE.fullmatch(line)]
        if command.startswith("cd "):
            change_directory = f"{command}\n"
        elif command.startswith("swarmlet deploy"):  # not retried: a second deploy would change nothing
            output = host.type(change_directory + command)
            assert has_lines(output, expected), output
        else:
            wait_for_output(host, change_directory + command, expected)


def wait_for_output(host: FreshHost, command: str, expected: list[str]) -> None:
    """Repeat a read-only command until it prints the expected lines."""

    def matches() -> bool:
        if not has_lines(output := host.type(command, check=False), expected):
            raise NotYet(output)
        return True

    eventually(f"`{command}` prints {expected}", matches, DEADLINE_S)


def has_lines(output: str, expected: list[str]) -> bool:
    """Return whether every expected line occurs in the output."""

    def normalize(line: str) -> str:
        return re.sub(r"[\d.]+ s\b", "N s", " ".join(line.split()))

    patterns = [re.escape(normalize(line)).replace("…", ".*") for line in expected]
    return all(any(re.fullmatch(pattern, normalize(line)) for line in output.splitlines()) for pattern in patterns)
