"""The diagnosis of a rehearsal's clone while its volume is being filled."""

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.diagnosis.core.findings import find_root_causes
from swarmlet.features.diagnosis.gathering.local_facts import collect_local_facts
from swarmlet.features.diagnosis.routes.diagnose import _scope
from swarmlet.features.volumes.views import volume_problems
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from tests.features.clones.clone_builders import create_clone
from tests.features.volumes.test_views import WEB, running, snapshot_of

ADMIN = Principal("ada", (AccessGrant(role=AccessRole.ADMIN),), find_withheld=withhold_no_stack)


def test_the_filling_of_a_clone_is_no_problem_and_nobody_is_advised_to_cancel_it() -> None:
    cluster = running()
    clone = name_temporary_clone(ClonePurpose.REHEARSAL, WEB, "1a2b3c")
    create_clone(cluster, clone, parent=WEB, has_routes=False)
    snapshot = snapshot_of(cluster)

    def list_advice(target: str) -> list[str]:
        facts = collect_local_facts(snapshot, Vault(), _scope(snapshot, ADMIN, target), ADMIN)
        return [finding.advice for finding in find_root_causes(facts)]

    assert list_advice("") == [] and clone not in " ".join(volume_problems(snapshot, ADMIN))
    assert list_advice(clone) == ["wait for it"]
