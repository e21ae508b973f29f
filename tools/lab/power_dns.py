"""A real authoritative DNS server for tests: PowerDNS, which takes changes through its HTTP API and by RFC 2136.

It listens on port 53 of a loopback address of its own, so it needs root.
"""

import json
import platform
import sqlite3
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import dns.message
import dns.query

from lab.cluster import eventually
from lab.debian_programs import unpack_programs
from lab.ports import a_free_port

API_KEY = "8f14e45fceea167a5a36dedd4bea2543"
TSIG_SECRET = "c2VjcmV0LWtleS1mb3ItZHluYW1pYy11cGRhdGVzLTAx"
START_DEADLINE_S = 30.0


class DnsServer:
    def __init__(self, api_port: int) -> None:
        self.api_port = api_port
        # The port is reserved for this test, which makes the address unique too.
        self.address = f"127.53.{api_port // 256}.{api_port % 256}"

    def describe_api(self, api_key: str = API_KEY) -> str:
        """Return the content of a secret for `ingress.acme.dns_from` that uses the HTTP API."""
        api = f"pdns_server: http://127.0.0.1:{self.api_port}"
        return f"provider: powerdns\n{api}\nauth_token: {api_key}\nresolver: {self.address}\n"

    def describe_rfc_2136(self, secret: str = TSIG_SECRET) -> str:
        """Return the content of a secret for `ingress.acme.dns_from` that uses dynamic updates."""
        token = f"auth_token: hmac-sha256:acme:{secret}"
        return f"provider: ddns\nddns_server: {self.address}\n{token}\nresolver: {self.address}\n"

    def add_zone(self, zone: str) -> None:
        self.call("POST", "zones", {"name": f"{zone}.", "kind": "Native", "nameservers": [f"ns.{zone}."]})
        self.call("PUT", f"zones/{zone}./metadata/TSIG-ALLOW-DNSUPDATE", {"metadata": ["acme"]})
        self.call("PUT", f"zones/{zone}.", {"master_tsig_key_ids": ["acme."]})  # allows signed transfers
        self.set_record(zone, f"ns.{zone}", "A", self.address)

    def set_record(self, zone: str, name: str, kind: str, content: str) -> None:
        records = {"name": f"{name}.", "type": kind, "ttl": 1, "records": [{"content": content}]}
        self.call("PATCH", f"zones/{zone}.", {"rrsets": [{**records, "changetype": "REPLACE"}]})

    def resolve(self, name: str, kind: str = "A") -> set[str]:
        """Ask for a name's addresses, as a resolver would."""
        response = dns.query.udp(dns.message.make_query(name, kind), self.address, timeout=5)
        return {record.to_text() for records in response.answer for record in records}

    def list_texts(self, zone: str) -> dict[str, list[str]]:
        """Return the values of a zone's TXT records, by name."""
        texts = {}
        for records in self.call("GET", f"zones/{zone}.")["rrsets"]:
            if records["type"] == "TXT":
                texts[records["name"].rstrip(".")] = [record["content"].strip('"') for record in records["records"]]
        return texts

    def call(self, method: str, path: str, body: object = None) -> Any:
        url = f"http://127.0.0.1:{self.api_port}/api/v1/servers/localhost/{path}"
        content = json.dumps(body).encode() if body else None
        request = urllib.request.Request(url, content, {"X-API-Key": API_KEY}, method=method)
        with urllib.request.urlopen(request, timeout=10) as response:
            return json.loads(response.read() or "{}")


@contextmanager
def dns_server(directory: Path, *zones: str) -> Iterator[DnsServer]:
    """Run PowerDNS with empty zones."""
    root = unpack_programs("usr", "pdns-server", "pdns-backend-sqlite3", *_list_libraries())
    database = directory / "pdns.sqlite3"
    with closing(sqlite3.connect(database)) as connection:
        connection.executescript(next(root.glob("share/**/schema.sqlite3.sql")).read_text())

    server = DnsServer(a_free_port())
    settings = {
        "module-dir": next(root.glob("lib/*/pdns")),
        "launch": "gsqlite3",
        "gsqlite3-database": database,
        "socket-dir": directory,
        "local-address": server.address,
        "api": "yes",
        "api-key": API_KEY,
        "webserver-port": server.api_port,
        "dnsupdate": "yes",
        "security-poll-suffix": "",
        **dict.fromkeys(("cache-ttl", "query-cache-ttl", "negquery-cache-ttl", "zone-cache-refresh-interval"), 0),
    }
    arguments = [f"--{name}={value}" for name, value in settings.items()]
    command = [str(root / "sbin/pdns_server"), "--no-config", *arguments]
    environment = {"LD_LIBRARY_PATH": str(next(root.glob("lib/*-linux-gnu")))}
    with (
        (directory / "pdns.log").open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=environment) as process,
    ):
        try:
            eventually("PowerDNS responds (see its log)", lambda: server.call("GET", "zones") == [], START_DEADLINE_S)
            server.call("POST", "tsigkeys", {"name": "acme", "algorithm": "hmac-sha256", "key": TSIG_SECRET})
            for zone in zones:
                server.add_zone(zone)
            yield server
        finally:
            process.kill()


def _list_libraries() -> list[str]:
    is_bookworm = platform.freedesktop_os_release()["VERSION_CODENAME"] == "bookworm"
    return [f"libboost-program-options{'1.74.0' if is_bookworm else '1.83.0'}", "libluajit-5.1-2", "libsodium23"]
