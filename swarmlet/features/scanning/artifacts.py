"""Store SBOMs, reports and the vulnerability database in the registry, as OCI artifacts."""

from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.catalog.queries import require_manifest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.scanning.planning import build_scanner_update
from swarmlet.features.scanning.tools import OUTPUT_BYTES_MAX
from swarmlet.model.images import SYSTEM_NAMESPACE, ImageManifest
from swarmlet.model.scans import VulnerabilityDatabase
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

DATABASE_REPOSITORY = f"{SYSTEM_NAMESPACE}/vulnerability-database"
# These tags keep the registry's garbage collection from deleting the database archives.
CURRENT_TAG = "current"
CANDIDATE_TAG = "candidate"
SYFT_JSON = "application/vnd.syft+json"
REPORT = "application/vnd.swarmlet.vulnerabilities.v1+json"
DATABASE = "application/vnd.swarmlet.grype-database.v6"


async def read_layer(distributor: Distributor, state: ClusterState, repository: str, digest: str, index: int) -> bytes:
    """Return a layer of an SBOM or a report, given its manifest's digest."""
    # An artifact's first blob is its config, and the layers follow.
    layer = require_manifest(state, repository, digest).blobs[1 + index]
    return await distributor.read_bytes(repository, layer.digest, OUTPUT_BYTES_MAX)


def build_candidate(state: ClusterState, manifest: ImageManifest) -> Transaction:
    """Build the transaction that records an uploaded database as the candidate, for the scanner to check and use."""
    candidate = VulnerabilityDatabase(digest=manifest.digest)
    update = build_scanner_update(state, "vulnerability database received", candidate=candidate, tool_failure=None)
    return update.merge(build_manifest_record(state, manifest, [CANDIDATE_TAG]))
