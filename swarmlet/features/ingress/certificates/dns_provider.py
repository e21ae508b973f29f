"""Changes records at the DNS provider that a secret describes, by running `dns_child` for each operation.

The secret is decrypted for each operation, so a rotated token takes effect at once. It reaches the child only through
standard input, and is hidden in the child's errors, which every user of the cluster can read.
"""

import asyncio
import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from subprocess import DEVNULL, PIPE
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.json import decode
from msgspec.structs import asdict

from swarmlet._util.child_process import start_child
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.errors import escape_unprintable
from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed, TxtRecord
from swarmlet.features.ingress.dns_zone import Change, Record, Zone
from swarmlet.model.dns_names import RECORD_TTL_S
from swarmlet.model.redaction import Redactor
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretKind, secret_id
from swarmlet.model.settings import SET_COMMAND
from swarmlet.model.state import ClusterState
from swarmlet.outbound.guard import open_guard
from swarmlet.outbound.rules import OutboundRules

OPERATION_TIMEOUT_S = 120.0
PROPAGATION_WAIT_S = 600.0
"""Some providers publish changes only every few minutes."""
PROBLEM_CHARS_MAX = 300
INHERITED_VARIABLES = ("PATH", "PYTHONPATH", "SSL_CERT_FILE", "SSL_CERT_DIR")
"""The child gets no other variables, so that it cannot use the host's own cloud credentials."""
PUBLIC_OPTIONS = ("provider", "zone", "resolver")
_WRITE_LOCKS = WeakValueDictionary[str, asyncio.Lock]()
"""One lock per secret. Some providers replace the whole zone, so a challenge and a failover must not write at once."""
_OPTION = re.compile(r"(?P<name>[a-zA-Z][\w-]*)\s*[:=]\s*(?P<quote>[\"']?)(?P<value>.+)(?P=quote)")


class _Reply(Struct, frozen=True):
    """The output of `dns_child`."""

    record: TxtRecord
    problem: str = ""
    records: Sequence[Record] = ()


class LexiconProvider:
    """The DNS provider of the setting `ingress.acme.dns_from`. Its methods raise `DnsChallengeFailed`."""

    def __init__(
        self, secret: str, get_state: Callable[[], ClusterState], vault: Vault, outbound: OutboundRules, libraries: Path
    ) -> None:
        """`secret` is the secret's name. `libraries` is the directory in which packed wheels are unpacked."""
        self._secret = secret
        self._get_state = get_state
        self._vault = vault
        self._outbound = outbound
        self._libraries = libraries

    async def locate(self, name: str, value: str) -> TxtRecord:
        """Return the record to create for a name, after following its CNAME records."""
        return await self._run("locate", TxtRecord("", name, value))

    async def create(self, record: TxtRecord) -> None:
        """Create a record, unless it exists."""
        await self._run("create", record)

    async def wait_for_propagation(self, record: TxtRecord) -> None:
        """Wait for a limited time until the zone's name servers return the record."""
        await self._run("confirm", record, PROPAGATION_WAIT_S)

    async def delete(self, record: TxtRecord) -> None:
        """Delete a record, if it exists."""
        await self._run("delete", record)

    async def list_zone(self, domain: str) -> Zone:
        """Return the records of the zone that holds a domain."""
        reply = await self._run_child("list", TxtRecord("", domain, ""), f"cannot list the records of {domain}")
        return Zone(reply.record.zone, reply.records)

    async def change_addresses(self, zone: str, changes: Sequence[Change]) -> None:
        """Create and delete address records. After a failure, any of the changes may have been made."""
        await self._run_child("change", TxtRecord(zone, "", ""), f"cannot change records in {zone}", changes=changes)

    async def _run(self, action: str, record: TxtRecord, wait_s: float = 0.0) -> TxtRecord:
        """Run one action on a TXT record, and return the record as the child reports it."""
        reply = await self._run_child(action, record, f"cannot {action} the TXT record {record.name}", wait_s)
        return reply.record

    async def _run_child(
        self, action: str, record: TxtRecord, failure: str, wait_s: float = 0.0, changes: Sequence[Change] = ()
    ) -> _Reply:
        """Run one action in a child process. `failure` begins the message of an error."""
        options = self._read_options()
        defaults = {"ttl": str(RECORD_TTL_S)} if changes else {}
        request = {"action": action, "record": asdict(record), "options": defaults | options, "wait_s": wait_s}
        request["changes"] = [asdict(change) for change in changes]
        is_write = action in ("create", "delete", "change")
        command = (sys.executable, "-P", "-m", f"{__package__}.dns_child")
        environment = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
        try:
            async with (
                asyncio.timeout(OPERATION_TIMEOUT_S + wait_s),
                _WRITE_LOCKS.setdefault(self._secret, asyncio.Lock()) if is_write else nullcontext(),
                open_guard(self._outbound, "https") as guard,
                start_child(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, env=environment) as child,
            ):
                request |= {"guard": guard.format_url("socks5"), "libraries": str(self._libraries)}
                child.stdin.write(f"{json.dumps(request)}\n".encode())
                output = await child.stdout.read()
                status = await child.wait()
        except OSError as error:
            raise DnsChallengeFailed(f"{failure}: {error.strerror or 'it has timed out'}") from None
        if status or not output:
            raise DnsChallengeFailed(f"{failure}: the DNS client ended with status {status}")

        reply = decode(output, type=_Reply)
        if reply.problem:
            # If the guard's connection failed, its error is more precise than the child's.
            problem = str(guard.failure or reply.problem)
            raise DnsChallengeFailed(f"{failure}: {_hide_credentials(problem, options)}")
        return reply

    def _read_options(self) -> dict[str, str]:
        """Decrypt the secret, and parse its `name: value` lines."""
        if not self._secret:
            raise DnsChallengeFailed(f"no DNS provider is set: run '{SET_COMMAND} ingress.acme.dns_from=SECRET'")
        state = self._get_state()
        secret = state.tables[SECRETS].objects.get(secret_id(SecretKind.SECRET, self._secret))
        if secret is None:
            hint = f"run 'swarmlet secret create {self._secret}'"
            raise DnsChallengeFailed(f"ingress.acme.dns_from names no secret: {hint}")
        value = state.tables[SECRET_VALUES].objects[secret.value.current].value
        try:
            text = self._vault.load_envelope(state, value).decrypt().decode(errors="replace")
        except SecretUndecryptable as error:
            raise DnsChallengeFailed(f"the secret {self._secret} cannot be read: {error}") from error

        options = {}
        for number, padded_line in enumerate(text.splitlines(), 1):
            line = padded_line.strip()
            if option := _OPTION.fullmatch(line):
                options[option["name"].lower().replace("-", "_")] = option["value"]
            elif line and not line.startswith("#"):
                raise DnsChallengeFailed(f"line {number} of the secret {self._secret} is not of the form 'name: value'")
        if "provider" not in options:
            raise DnsChallengeFailed(f"the secret {self._secret} needs a line such as 'provider: cloudflare'")
        return options


def _hide_credentials(problem: str, options: dict[str, str]) -> str:
    """Return a provider's error as one short line, without any whole or partial credential."""
    credentials = [value for name, value in options.items() if name not in PUBLIC_OPTIONS]
    redactor = Redactor(credentials, quoted_in_part=credentials)
    return escape_unprintable(redactor.redact(problem))[:PROBLEM_CHARS_MAX]
