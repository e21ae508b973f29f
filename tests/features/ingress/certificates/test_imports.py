"""Tests for importing externally renewed certificate files that are newer than the stored certificate."""

import asyncio
from pathlib import Path

from swarmlet.features.ingress.certificates import imports
from swarmlet.features.ingress.certificates.imports import CertificateFileWatcher, CertificateImporter
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from tests.cluster.in_process_nodes import until
from tests.features.ingress.certificates.acme_simulation import AcmeSimulation
from tests.workloads.controllers.certificates_builders import DAY_S, NOW

SHOP = "shop.example.org"
SIGNER = IngressCa(*create_ingress_ca("company"))


async def test_newer_files_are_reimported_and_older_files_are_ignored(tmp_path: Path) -> None:
    imports.POLL_INTERVAL_S = 0.01
    world, file = AcmeSimulation(), tmp_path / "both.pem"
    files = CertificateFileWatcher([(file, file)], CertificateImporter(world, world.vault))
    running = asyncio.create_task(files.run())

    await until(files.problems)
    assert files.problems() == [f"{file} is not imported: [Errno 2] No such file or directory: '{file}'"]
    file.write_bytes(SIGNER.issue_certificate([SHOP], NOW))
    await until(lambda: world.certificates and not files.problems())
    file.write_bytes(SIGNER.issue_certificate([SHOP], NOW + 30 * DAY_S))
    await until(lambda: world.certificates[0].valid_from > NOW)
    (newer,) = world.certificates
    file.write_bytes(SIGNER.issue_certificate([SHOP], NOW))
    await until(lambda: files._imported_contents[file][0] == file.read_bytes())

    assert world.certificates == [newer]
    running.cancel()
    await asyncio.wait([running])
