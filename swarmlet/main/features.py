"""The one order of the features. Each may use only those before it, in the agent and in its commands.

Their components are built and started in this order, and stopped in reverse. `tools/feature_contracts.py` checks the
imports against it.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from swarmlet.features.access.feature import ACCESS
from swarmlet.features.activity.feature import ACTIVITY
from swarmlet.features.adoption.feature import ADOPTION
from swarmlet.features.alerts.feature import ALERTS
from swarmlet.features.backup_records.feature import BACKUP_RECORDS
from swarmlet.features.backups.feature import BACKUPS
from swarmlet.features.clones.feature import CLONES
from swarmlet.features.dashboard.feature import DASHBOARD
from swarmlet.features.databases.feature import DATABASES
from swarmlet.features.deployments.feature import DEPLOYMENTS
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
from swarmlet.features.projects.feature import PROJECTS
from swarmlet.features.rehearsals.feature import REHEARSALS
from swarmlet.features.scanning.feature import SCANNING
from swarmlet.features.secrets.feature import SECRETS
from swarmlet.features.server_loss.feature import SERVER_LOSS
from swarmlet.features.sessions.feature import SESSIONS
from swarmlet.features.stacks.feature import STACKS
from swarmlet.features.templates.feature import TEMPLATES
from swarmlet.features.updates.feature import UPDATES
from swarmlet.features.volumes.feature import VOLUMES

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.routes import Routes
    from swarmlet.cli.remedies import Remedy

TASK_RUNNER_FEATURES = (
    IMAGES,
    DATABASES,
    BACKUP_RECORDS,
    VOLUMES,
    SECRETS,
    LOGS,
    INGRESS,
)
"""The features that the task runner uses, directly or not. It is built after them, and the others can use it."""

FEATURES = (
    *TASK_RUNNER_FEATURES,
    PROJECTS,
    SERVER_LOSS,
    NODES,
    SESSIONS,
    DIAGNOSIS,
    STACKS,
    ACCESS,
    POLICIES,
    CLONES,
    BACKUPS,
    REHEARSALS,
    DEPLOYMENTS,
    ADOPTION,
    GIT,
    UPDATES,
    TEMPLATES,
    METRICS,
    MACHINES,
    SCANNING,
    POOLS,
    ACTIVITY,
    ALERTS,
    KUBERNETES,
    DASHBOARD,
    MCP,
)


def load_features() -> list["AgentParts"]:
    """Import the parts of all features that an agent starts with, and the task runner's in their place among them."""
    from swarmlet.main.task_runner.parts import TASK_RUNNER

    parts = [feature.load() for feature in FEATURES]
    parts.insert(len(TASK_RUNNER_FEATURES), TASK_RUNNER)
    return parts


def load_routes() -> list["Routes"]:
    """Import the routes of all features."""
    from swarmlet.api.route_modules import RouteModule

    routes = []
    for parts in load_features():
        for group in parts.routes:
            routes.append(import_module(group.name).routes if isinstance(group, RouteModule) else group)
    return routes


def collect_remedies() -> dict[str, "Remedy"]:
    """Return the remedies of all features, by the rule of the refusal that each removes."""
    remedies: dict[str, Remedy] = {}
    for feature in FEATURES:
        remedies.update(feature.remedies)
    return remedies
