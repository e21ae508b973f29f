"""A real ACME CA for tests: Let's Encrypt's Pebble, with a DNS server that the test controls.

See https://github.com/letsencrypt/pebble. The Debian package is `pebble`.
"""

import json
import os
import shutil
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from lab.cluster import eventually
from lab.ports import a_free_port, is_port_listening

START_DEADLINE_S = 15.0
REFUSED_NONCES = "20"
"""The percentage of nonces that Pebble rejects."""
ORDERED, POLLED, ISSUED = "Added order", "POST /my-order/", "Issued certificate serial"
"""Messages in Pebble's log."""


def why_no_pebble() -> str | None:
    missing = [tool for tool in ("pebble", "pebble-challtestsrv") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}: apt-get install pebble" if missing else None


class CertificateAuthority:
    def __init__(self, directory: Path, port: int, own_port: int, names_port: int) -> None:
        self.url = f"https://localhost:{port}/dir"
        self.ca_file = directory / "pebble-ca.pem"
        """The CA file for Pebble's own HTTPS endpoint, not for the certificates that it issues."""
        self.own_management = f"https://localhost:{own_port}"
        self.management = f"http://127.0.0.1:{names_port}"
        """The DNS server's management endpoint."""
        self._log_file = directory / "pebble.log"

    def logged(self, event: str) -> int:
        """Count an event in the log: `ORDERED`, `POLLED` or `ISSUED`."""
        return self._log_file.read_text().count(event)

    def root(self) -> str:
        """Return the root of the issued certificates as PEM. It changes at each start."""
        trusted = ssl.create_default_context(cafile=self.ca_file)
        with urllib.request.urlopen(f"{self.own_management}/roots/0", context=trusted, timeout=5) as answer:
            return str(answer.read().decode())

    def point(self, name: str, *addresses: str) -> None:
        """Set the addresses that a name resolves to."""
        self.tell("add-a", host=f"{name}.", addresses=addresses)

    def tell(self, what: str, **reported: str | Sequence[str]) -> None:
        urllib.request.urlopen(f"{self.management}/{what}", json.dumps(reported).encode(), timeout=5).close()


@contextmanager
def certificate_authority(
    directory: Path, pem: bytes, ca_pem: str, http_port: int, https_port: int, life_s: int = 90 * 86_400, dns: str = ""
) -> Iterator[CertificateAuthority]:
    """Run Pebble, which validates challenges on the two given ports.

    `pem` is its certificate for `localhost`, and `ca_pem` is that certificate's issuer. `dns` is the address of a DNS
    server to use instead of Pebble's own.
    """
    port, own_port, names_port, dns_port = (a_free_port() for _ in range(4))
    authority = CertificateAuthority(directory, port, own_port, names_port)
    own, config = directory / "pebble.pem", directory / "pebble.json"
    own.write_bytes(pem)
    authority.ca_file.write_text(ca_pem)
    settings = {
        "listenAddress": f"127.0.0.1:{port}",
        "managementListenAddress": f"127.0.0.1:{own_port}",
        "certificate": str(own),
        "privateKey": str(own),
        "httpPort": http_port,
        "tlsPort": https_port,
        "certificateValidityPeriod": life_s,
    }
    config.write_text(json.dumps({"pebble": settings}))
    names = ["pebble-challtestsrv", "-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv6", ""]
    names += ["-dns01", f"127.0.0.1:{dns_port}", "-management", f"127.0.0.1:{names_port}"]
    arguments = ["pebble", "-config", str(config), "-dnsserver", f"{dns}:53" if dns else f"127.0.0.1:{dns_port}"]
    environment = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": REFUSED_NONCES, "PEBBLE_AUTHZREUSE": "0"}
    with ExitStack() as stack, (directory / "pebble.log").open("wb") as log:
        for argv in (names, arguments):
            process = subprocess.Popen(argv, stdout=log, stderr=log, env={**os.environ, **environment})
            stack.callback(process.wait)
            stack.callback(process.kill)
        for other_port in (port, own_port, names_port):
            eventually(
                "Pebble listens (see its log)", partial(is_port_listening, "127.0.0.1", other_port), START_DEADLINE_S
            )
        yield authority
