"""No module of the agent opens connections of its own, unless it is listed here with the reason."""

import ast
from collections.abc import Iterator
from pathlib import Path

import swarmlet

PACKAGE = Path(swarmlet.__file__).parent
CLIENT_LIBRARIES = {
    *("aiosmtplib", "apprise", "boto3", "botocore", "ftplib", "grpc", "hcloud", "httpx", "lexicon", "podman"),
    *("requests", "smtplib", "urllib3", "websockets", "urllib.request", "aiohttp.client", "aiohttp.request"),
}
CONNECTING_NAMES = {
    *("ClientSession", "TCPConnector", "HTTPConnection", "HTTPSConnection"),
    *("open_connection", "create_connection", "sock_connect"),
    *("for_cli", "checks_addresses"),  # these turn the rules off
}
NOT_IN_THE_AGENT = ("commands", "commands.py", "client", "client.py", "cli", "dataplane", "doctor")
EXCEPTIONS = {
    "outbound/": "the guarded client itself",
    "cluster/transport/": "peers, and tunnels to this node's own listeners",
    "node/runtime/podman/": "Podman's Unix socket",
    "node/tasks/probes.py": "a task's own address",
    "node/tasks/startup_samples.py": "a task's own address, without redirects",
    "node/usage/scraper.py": "a task's own address, without redirects",
    "features/sessions/node_sessions.py": "a port inside a task's network namespace",
    "features/alerts/apprise_child.py": "it can connect only to `outbound.guard`",
    "features/ingress/certificates/dns_child.py": "it can connect only to `outbound.guard` and to DNS servers",
    "features/machines/providers/ec2.py": "only an admin sets the endpoint, and a pool may run any command anyway",
    "features/machines/providers/hetzner.py": "as for EC2",
}


def list_names(tree: ast.AST) -> Iterator[str]:
    """Yield the modules, attributes and keywords that a module uses."""
    for node in ast.walk(tree):
        match node:
            case ast.Import():
                for alias in node.names:
                    yield from (alias.name, alias.name.partition(".")[0])
            case ast.ImportFrom(module=str(module)):
                yield from (module, module.partition(".")[0])
                for alias in node.names:
                    yield f"{module}.{alias.name}"
                    if alias.name in CONNECTING_NAMES:
                        yield alias.name
            case ast.Attribute(value=ast.Name(id="aiohttp"), attr="request"):
                yield "aiohttp.request"
            case ast.Attribute(attr=name) | ast.keyword(arg=str(name)) if name in CONNECTING_NAMES:
                yield name


def test_the_agent_connects_only_through_the_outbound_package() -> None:
    banned = CLIENT_LIBRARIES | CONNECTING_NAMES
    words = {name.partition(".")[0] for name in banned}
    connecting = []
    for file in PACKAGE.rglob("*.py"):
        path = file.relative_to(PACKAGE)
        source = file.read_text()
        # Parsing all modules would take seconds.
        is_candidate = set(path.parts).isdisjoint(NOT_IN_THE_AGENT) and any(word in source for word in words)
        if is_candidate and not banned.isdisjoint(list_names(ast.parse(source))):
            connecting.append(str(path))

    assert [path for path in connecting if not path.startswith(tuple(EXCEPTIONS))] == []
    assert [prefix for prefix in EXCEPTIONS if not any(path.startswith(prefix) for path in connecting)] == []
