"""The part of admission that needs no cluster, for `swarmlet config --quiet`."""

import math

from msgspec.structs import replace

from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import volumes
from swarmlet.workloads.admission.change import EMPTY_ADMISSION_CONTEXT, AdmissionReview, DesiredChange, Initiator
from swarmlet.workloads.admission.policies.enforcement import check_security_policies
from swarmlet.workloads.admission.refusals import AdmissionRefusal


def check_offline(spec: StackSpec, *, applies_policy: bool) -> list[AdmissionRefusal]:
    """Return the refusals that a stack would get from any cluster, and optionally those of the default policy."""
    change = DesiredChange.for_stack_deploy(spec)
    review = AdmissionReview(ClusterState(), change, Initiator.PERSON, EMPTY_ADMISSION_CONTEXT, math.inf)
    review = replace(review, change=volumes.complete_mounts(review))

    refusals: list[AdmissionRefusal] = []
    for rule in volumes.SELF_CONTAINED_RULES:
        refusals += rule(review)
    if applies_policy:
        refusals += check_security_policies(review)
    return refusals
