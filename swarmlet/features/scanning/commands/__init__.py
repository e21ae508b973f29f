"""`swarmlet image scan`, `sbom` and `db`: vulnerabilities, SBOMs and the vulnerability database."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.listing import WATCHING, listing_command, show_table
from swarmlet.cli.output import ProgressPrinter, format_age, format_time, is_machine_readable, print_result
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.scanning.commands.waiting import SCAN_TIMEOUT_S, format_sarif, wait_for_scan
from swarmlet.features.scanning.endpoints import (
    GET_SBOM,
    GET_SCAN,
    GET_VULNERABILITY_DATABASE,
    IMPORT_VULNERABILITY_DATABASE,
    LIST_SCANS,
    UPLOAD_DATABASE_PART,
    SbomQuery,
    ScanQuery,
    VulnerabilityQuery,
)
from swarmlet.features.scanning.schema import DATABASE_PART_BYTES, DatabaseImportRequest, DatabaseView, ScanSummary
from swarmlet.model.scans import IMPORT_HINT, REASON_SEPARATOR, ScanStatus, is_vulnerability_id

app = typer.Typer()
database_app = typer.Typer(name="db", no_args_is_help=True, help="Manage the vulnerability database.")
app.add_typer(database_app)


@app.command()
@listing_command
def scan(
    target: Annotated[
        str, typer.Argument(metavar="TARGET", show_default=False, help="An image, a service, or an id such as a CVE.")
    ] = "",
    sarif: Annotated[bool, typer.Option("--sarif", help="Print the findings of an image or service as SARIF.")] = False,
) -> None:
    """Show the vulnerabilities of an image, or of all running services.

    With a vulnerability's id, it lists the services that have it or may have it. With an image or a service, it waits
    for the scan, and exits with 1 if the result is unknown or the policy objects to a finding.
    """
    client = connect()
    if not target or (is_vulnerability_id(target) and "." not in target):  # `shop-100.web` is a service
        if sarif:
            raise ActionFailed("BadOption", "--sarif needs an image or a service")
        rows = client.call(LIST_SCANS, query=VulnerabilityQuery(vulnerability=target or ""))
        show_table(
            rows,
            f"service image {'affected' if target else 'status findings violations'} reason | scanned",
            empty=f"the current database finds {target} in no running service" if target else "there are no services",
            image=lambda row: row.image.partition("@")[0],
            affected=lambda row: "yes" if row.is_affected else "unknown",
            findings=_format_counts,
            violations=lambda row: len(row.violations),
            scanned=lambda row: format_age(row.scanned_at or 0),
        )
        return

    # With `--watch` this command runs repeatedly, so it neither requests a scan nor exits with a failure.
    view = wait_for_scan(client, target, may_request=not WATCHING.get())
    if sarif:
        print(json.dumps(format_sarif(view), indent=2))
    elif view.findings or is_machine_readable():
        columns = "vulnerability=id aliases severity package version fixed_in | type path platform url"
        show_table(view.findings, columns, whole=view)
    if not is_machine_readable():
        objection = f"; the policy objects to {len(view.violations)}" if view.violations else ""
        details = ", ".join(filter(None, (_format_counts(view), view.reason)))
        outcome = f"{view.status}: {details}" if details else f"{view.status}"
        print(escape_unprintable(f"{target}: {outcome}{objection}"), file=sys.stderr)

    if (view.violations or view.status is ScanStatus.UNKNOWN) and not WATCHING.get():
        raise typer.Exit(FAILURE_STATUS)


@app.command()
def sbom(
    image: Annotated[str, typer.Argument(metavar="IMAGE", help="An image in the registry, or a service.")],
    platform: Annotated[str | None, typer.Option(help="One platform of the image, such as linux/arm64.")] = None,
) -> None:
    """Print an image's software bill of materials as CycloneDX JSON."""
    client = connect()
    # `platforms` lists the platforms that have an SBOM. If there is none yet, scan the image first.
    if not client.latest.call(GET_SCAN, query=ScanQuery(image=image)).platforms:
        view = wait_for_scan(client, image)
        if not view.platforms:
            # The reason may begin with a problem of the database. Drop that part, since an SBOM needs no database.
            reason = view.reason.split(REASON_SEPARATOR, 1)[-1]
            raise ActionFailed("NoSbom", f"{image} has no SBOM, as {reason}")
    sys.stdout.buffer.write(client.latest.call(GET_SBOM, query=SbomQuery(image=image, platform=platform or "")))


@database_app.command()
def inspect() -> None:
    """Show the age of the vulnerability database, and why updates or scans fail."""
    view = connect().call(GET_VULNERABILITY_DATABASE)
    print_result(view, _format_database(view))


@database_app.command("import")
def import_database(
    file: Annotated[Path, typer.Argument(exists=True, dir_okay=False, help="An archive of grype's database.")],
) -> None:
    """Import a vulnerability database, for a cluster that cannot download one."""
    client = connect()
    progress = ProgressPrinter()
    parts = list[str]()
    with file.open("rb") as archive:
        for content in iter(partial(archive.read, DATABASE_PART_BYTES), b""):
            sent_bytes = len(parts) * DATABASE_PART_BYTES
            sent_percent = 100 * sent_bytes // file.stat().st_size
            progress.update(f"uploading: {sent_percent - sent_percent % 10} %")  # in steps of 10 %
            parts.append(client.call(UPLOAD_DATABASE_PART, body=content).digest)
    digest = client.call(IMPORT_VULNERABILITY_DATABASE, body=DatabaseImportRequest.model_construct(parts=parts)).digest

    progress.update("waiting for grype to check it")
    for view in poll_until_timeout(
        partial(client.latest.call, GET_VULNERABILITY_DATABASE), None, progress, SCAN_TIMEOUT_S
    ):
        # The upload stays the candidate until grype has checked it. Then it is either in use or rejected.
        is_checked = view.candidate != digest
        if is_checked and view.digest == digest:
            print_result(view, _format_database(view))
            return
        if is_checked:
            raise ActionFailed("BadDatabase", f"{file} was rejected: {view.database_problem or 'another replaced it'}")
        if view.scanner_problem:
            raise ActionFailed("NoScanner", f"{file} is stored but not yet in use, as {view.scanner_problem}")
    raise ActionFailed("ScanPending", "the import continues: see 'swarmlet image db inspect'")


def _format_counts(summary: ScanSummary) -> str:
    return ", ".join(f"{count} {severity}" for severity, count in summary.counts.items())


def _format_database(view: DatabaseView) -> list[str]:
    """Return the lines that describe the database's age and any problems."""
    stale = ", which is too old: all results are unknown" if view.is_stale else ""
    hint = f": {IMPORT_HINT}" if view.database_problem and not view.candidate else ""
    if view.digest:
        lines = [f"built {format_time(view.built_at)}{stale}"]
    else:
        lines = [f"there is no vulnerability database{hint}"]

    if view.candidate:
        lines.append("a new database is waiting for the scanner")
    if view.database_problem:
        lines.append(f"the last update failed: {view.database_problem}")
    if view.scanner_problem:
        lines.append(f"scans cannot run: {view.scanner_problem}")
    if view.version_problem and view.version_problem != view.database_problem:
        lines.append(view.version_problem)
    elif view.version_note:
        lines.append(view.version_note)
    return lines
