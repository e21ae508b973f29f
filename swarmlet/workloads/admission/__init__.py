"""Admission control: validate every change to services, nodes and jobs before it enters the desired state.

Deploy, remove, scale, restart, rollback, autoscaling, node updates and job runs all call `admitted` and write its
result. A dry run calls it without writing. The package is pure.
"""

from swarmlet.workloads.admission.chain import Admitted, admitted
from swarmlet.workloads.admission.change import (
    FREE_PORTS,
    HTTP_PORTS,
    NOTHING_KNOWN,
    AdmissionContext,
    DesiredChange,
    Who,
)
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind, Refused, among, named_node, unknown
