"""Imports user-supplied certificates from the API, from a stack's secrets, or from files on a node."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import structlog

from swarmlet.cluster.pki.host_certificates import (
    CertificateChain,
    CertificateRefused,
    ServerKey,
    key_pem,
    parse_certificate_chain,
    parse_private_key,
)
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.ingress.certificates.records import CertificateStore
from swarmlet.model.certificates import CERTIFICATES, Certificate, CertificateSource
from swarmlet.model.transaction import Versioned, build_write
from swarmlet.network.certificate_hosts import wildcard_for

ATTEMPTS_MAX = 5
"""The most attempts when concurrent writes conflict."""
POLL_INTERVAL_S = 10.0
FILE_BYTES_MAX = 256 * 1024

log = structlog.get_logger()


class ValidatedCertificate(NamedTuple):
    """A user-supplied certificate chain and private key that have passed validation."""

    host: str
    """The host name under which it is stored."""
    chain: CertificateChain
    key: bytes
    """The private key as PEM."""

    @classmethod
    def from_pem(
        cls, hosts: Sequence[str], certificates: bytes, private_key: bytes, now: float
    ) -> "ValidatedCertificate":
        """Parse a PEM chain and key. Raises `CertificateRefused` unless it is unexpired and covers all hosts."""
        key = parse_private_key(private_key)
        chain = parse_certificate_chain(certificates, key)
        for host in hosts:
            if not {host, wildcard_for(host)} & set(chain.names):
                raise CertificateRefused(f"the certificate is not for {host}, but for {', '.join(chain.names)}")
        if chain.expires_at <= now:
            raise CertificateRefused("the certificate has expired")
        main_host = hosts[0] if hosts else chain.names[0]
        return cls(main_host, chain, key_pem(key))


class CertificateImporter:
    """Importer that stores user-supplied certificates, with encrypted keys, in the cluster state."""

    def __init__(self, records: CertificateStore, vault: Vault) -> None:
        self._records = records
        self._vault = vault

    async def import_certificate(
        self, host: str, certificates: bytes, private_key: bytes, now: float
    ) -> CertificateChain:
        """Validate and store a certificate for a host. Raises `CertificateRefused`."""
        validated = ValidatedCertificate.from_pem((host,), certificates, private_key, now)
        await self._store(*validated)
        return validated.chain

    async def import_if_changed(self, validated: ValidatedCertificate) -> bool:
        """Store a certificate unless the same one is already stored. Return whether it was written."""
        stored = self._find_imported(validated.host)
        if stored is not None and stored.value.chain == validated.chain.pem and not self._is_key_lost(stored.value):
            return False
        await self._store(*validated)
        return True

    async def import_if_newer(self, chain: CertificateChain, key: ServerKey) -> None:
        """Store a certificate only if it is newer, so that nodes with different files do not overwrite each other."""
        stored = self._find_imported(chain.names[0])
        if stored is None or stored.value.valid_from < chain.valid_from or self._is_key_lost(stored.value):
            await self._store(chain.names[0], chain, key_pem(key))

    def _find_imported(self, host: str) -> Versioned[Certificate] | None:
        return self._records.state.tables[CERTIFICATES].objects.get(f"{CertificateSource.IMPORTED}/{host}")

    def _is_key_lost(self, certificate: Certificate) -> bool:
        return self._vault.is_data_key_missing(self._records.state, certificate.private_key)

    async def _store(self, host: str, chain: CertificateChain, key: bytes) -> None:
        """Encrypt the private key and commit the certificate, first creating a data key if the cluster has none."""
        for _ in range(ATTEMPTS_MAX):
            state = self._records.state
            if (key_creation := self._vault.plan_missing_data_key(state)) is not None:
                # The data key encrypts the private key, so commit it first and then start over with the new state.
                await self._records.commit(key_creation)
                continue
            certificate = Certificate(
                source=CertificateSource.IMPORTED,
                name=host,
                names=chain.names,
                chain=chain.pem,
                private_key=self._vault.encrypt(state, key),
                issuer=chain.issuer,
                valid_from=chain.valid_from,
                expires_at=chain.expires_at,
            )
            if await self._records.commit(build_write(certificate, self._find_imported(host), "certificate imported")):
                log.info("certificate_imported", hosts=chain.names, issuer=chain.issuer)
                return
        raise CertificateRefused("the certificate was modified concurrently: try again")


class CertificateFileWatcher:
    """Watcher that imports the certificate files listed in this node's `ingress.certificates`."""

    def __init__(self, files: Sequence[tuple[Path, Path]], imports: CertificateImporter) -> None:
        """`files` are pairs of certificate path and key path."""
        self._files = files
        self._imports = imports
        self._imported_contents: dict[Path, tuple[bytes, bytes]] = {}
        """File contents that have already been imported."""
        self._problems: dict[Path, str] = {}

    async def run(self) -> None:
        """Poll the files and import changed certificates until cancelled."""
        while self._files:
            for certificate, key in self._files:
                try:
                    await self._import_if_changed(certificate, key)
                    self._problems.pop(certificate, None)
                except (OSError, SwarmletError) as error:
                    self._record_problem(certificate, str(error))
            await asyncio.sleep(POLL_INTERVAL_S)

    def problems(self) -> list[str]:
        """Return a message for each file that could not be imported."""
        return [f"{path} is not imported: {problem}" for path, problem in self._problems.items()]

    def _record_problem(self, path: Path, problem: str) -> None:
        if self._problems.get(path) != problem:
            log.warning("certificate_not_imported", path=str(path), problem=problem)
        self._problems[path] = problem

    async def _import_if_changed(self, certificate: Path, key: Path) -> None:
        contents = await asyncio.to_thread(lambda: (_read_file(certificate), _read_file(key)))
        if contents != self._imported_contents.get(certificate):
            chain_pem, private_key_pem = contents
            private_key = parse_private_key(private_key_pem)
            await self._imports.import_if_newer(parse_certificate_chain(chain_pem, private_key), private_key)
            self._imported_contents[certificate] = contents


def _read_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX)
