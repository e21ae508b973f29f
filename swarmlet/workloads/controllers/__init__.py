"""The leader's loops, pure: from what is agreed and what is observed to the next transactions.

`passes` keep nodes and tasks as they should be, and `reconcile` is one of them; `stacks` turns users' wishes into
transactions and refuses what can't be; `voters` says which nodes should vote in the consensus.
"""

from swarmlet.workloads.controllers.outcome import ControllerSettings, Outcome, Situation
from swarmlet.workloads.controllers.reconcile import reconcile
