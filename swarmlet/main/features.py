"""The list of features. Their components are built in this order, so each can use those above it."""

from typing import TYPE_CHECKING

from swarmlet.features.access.feature import ACCESS
from swarmlet.features.activity.feature import ACTIVITY
from swarmlet.features.alerts.feature import ALERTS
from swarmlet.features.backups.feature import BACKUPS
from swarmlet.features.clones.feature import CLONES
from swarmlet.features.dashboard.feature import DASHBOARD
from swarmlet.features.diagnosis.feature import DIAGNOSIS
from swarmlet.features.git.feature import GIT
from swarmlet.features.images.feature import IMAGES
from swarmlet.features.ingress.feature import INGRESS
from swarmlet.features.kubernetes.feature import KUBERNETES
from swarmlet.features.logs.feature import LOGS
from swarmlet.features.machines.feature import MACHINES
from swarmlet.features.mcp.feature import MCP
from swarmlet.features.metrics.feature import METRICS
from swarmlet.features.nodes.feature import NODES
from swarmlet.features.policies.feature import POLICIES
from swarmlet.features.pools.feature import POOLS
from swarmlet.features.revisions.feature import REVISIONS
from swarmlet.features.scanning.feature import SCANNING
from swarmlet.features.secrets.feature import SECRETS
from swarmlet.features.sessions.feature import SESSIONS
from swarmlet.features.stacks.feature import STACKS
from swarmlet.features.tasks.feature import TASKS
from swarmlet.features.volumes.feature import VOLUMES

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.routes import Routes

FEATURES = (
    SECRETS,
    VOLUMES,
    IMAGES,
    LOGS,
    TASKS,
    STACKS,
    NODES,
    ACCESS,
    POLICIES,
    SESSIONS,
    INGRESS,
    BACKUPS,
    REVISIONS,
    CLONES,
    GIT,
    DIAGNOSIS,
    METRICS,
    MACHINES,
    SCANNING,
    POOLS,
    ALERTS,
    ACTIVITY,
    KUBERNETES,
    DASHBOARD,
    MCP,
)


def load_features() -> list["AgentParts"]:
    """Import the parts of all features that run in the agent."""
    return [feature.load() for feature in FEATURES]


def load_routes() -> list["Routes"]:
    """Import the routes of all features."""
    routes: list[Routes] = []
    for parts in load_features():
        routes += parts.routes
    return routes
