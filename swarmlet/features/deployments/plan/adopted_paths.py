"""Decide which relative directories of a project are only old copies of their volumes.

A volume that got its data from an adoption or an import belongs to its services. The directory that the data came from
may then be cleared out, rotated or run under Docker again, and none of that is an edit. So a deploy sends only the
files of that directory that Git has.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.removed_files import read_fingerprint
from swarmlet.model.bundles import COMMITTED_ROLE, Bundle, PathKind
from swarmlet.model.ids import StackName
from swarmlet.model.releases.versions import VERSIONED_FEATURES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.workloads.encryption.sources import ProjectInputs, load_deployed_inputs
from swarmlet.workloads.seeds import find_desired_seed, is_adopted

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import RelativePath

OLD_COPY = Bundle(problem="is an old copy of its volume")
"""Stands for an adopted directory in a deployment's source, which backups and clones carry along."""


def select_sent_paths(state: ClusterState, vault: Vault, parsed: "ParsedStack") -> dict[str, "RelativePath"]:
    """Return a stack's relative paths by bundle name, with each adopted one reduced to the files that Git has."""
    paths = dict(parsed.relative_paths)
    if not any(path.request.is_seed for path in paths.values()):
        return paths
    deployed_inputs = load_deployed_inputs(state, vault, StackName(parsed.name))
    for name, path in parsed.relative_paths.items():
        if not _is_old_copy(state, name, path, deployed_inputs):
            continue
        # The first release sent an adopted directory whole. While that is unchanged, no task need be replaced.
        bundle = Bundle() if _is_as_sent(state, vault, name, path.bundle) else path.committed
        paths[name] = replace(path, request=path.request.only_committed, bundle=bundle)
    return paths


def build_adoption_marks(state: ClusterState, paths: Mapping[str, "RelativePath"]) -> Transaction:
    """Return the transaction that records on volumes what `select_sent_paths` has inferred from the history."""
    marks = []
    can_be_stored = state.active_feature_level >= VERSIONED_FEATURES["Volume.is_adopted"].level
    for path in paths.values():
        if can_be_stored and path.request.is_committed_only and not state.volumes[path.volume].value.is_adopted:
            marks.append(state.volumes[path.volume].build_update(is_adopted=True))
    return merge_all(marks)


def omit_old_copies(request: DeployRequest, paths: Mapping[str, "RelativePath"]) -> DeployRequest:
    """Return a request as the deployment's source records it, without descriptions of adopted directories."""
    bundles = {}
    for key, bundle in request.bundles.items():
        if not key.startswith(f"{COMMITTED_ROLE}\0"):
            bundles[key] = bundle
    for path in paths.values():
        if path.request.is_committed_only:
            bundles[path.request._replace(is_committed_only=False).key] = OLD_COPY
    return request.model_copy(update={"bundles": bundles})


def _is_old_copy(state: ClusterState, name: str, path: "RelativePath", deployed_inputs: ProjectInputs) -> bool:
    stored = state.volumes.get(path.volume)
    if not path.request.is_seed or stored is None or not stored.value.is_provisioned:
        return False
    if is_adopted(state, stored.value):
        return True

    # A directory that could not be sent stays unsent when it shrinks: the services have moved on from its files.
    deployed_bundle = deployed_inputs.bundles.get(path.request.key)
    if deployed_bundle is not None and not deployed_bundle.fingerprint:
        had_files = deployed_inputs.paths.get(path.request.path) is PathKind.DIRECTORY
        if had_files or deployed_bundle.problem:
            return True
    seed = find_desired_seed(state, name)
    has_got_files = seed is not None and seed.bundle is not None and seed.bundle.file_count > 0
    return bool(path.bundle.problem) and not has_got_files


def _is_as_sent(state: ClusterState, vault: Vault, name: str, bundle: Bundle) -> bool:
    seed = find_desired_seed(state, name)
    if seed is None or vault.is_data_key_missing(state, seed.value_key):
        return False
    return bundle.is_stored_as(read_fingerprint(vault.load_envelope(state, seed)))
