"""What may enter the desired state: one chain that every change of services, nodes and jobs passes, whoever makes it.

Deploy, remove, scale, restart, rollback (by hand and by the leader), autoscaling, what people say of nodes, runs of
jobs: all ask `admitted`, and write what it returns. A dry run asks, too, and writes nothing.
Pure.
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
