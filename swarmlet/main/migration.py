"""Migrate a data directory of an earlier version before the agent starts in full (`migrations`)."""

import asyncio

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet._util.channel import run_with_background
from swarmlet._util.logging import mute_events
from swarmlet.agent.agent import Agent
from swarmlet.agent.component import AgentParts
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.problems import problem_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import Problem
from swarmlet.features.machines.upgrade.joint_restart import GuardedUpgrade
from swarmlet.migrations import directory
from swarmlet.migrations.component import MigrationComponent, Outcome
from swarmlet.migrations.leases import LeaseComponent
from swarmlet.migrations.v1 import COMMIT
from swarmlet.migrations.v1.data_plane import keep_serving
from swarmlet.migrations.v1.loopback_servers import find_loopback_addresses
from swarmlet.node.config import Config, load_secrets

log = structlog.get_logger()


async def migrate(config: Config, stop: asyncio.Event) -> None:
    """Return when the directory has the present format, or when `stop` is set. Raises `MigrationRefused`."""
    upgrade = await asyncio.to_thread(GuardedUpgrade.find)
    # In an upgrade, a node must not refuse alone: the leader's refusal takes all nodes back.
    if upgrade is None:
        await asyncio.to_thread(directory.check_log, config)
    await asyncio.to_thread(directory.begin, config)

    while not stop.is_set():
        with mute_events("object_unreadable", "gossip_record_undecodable"):  # that is what is being mended
            result = await _run_core(config, upgrade, stop)
        if result.outcome is Outcome.ABANDONED:
            assert upgrade is not None, "only an upgrade has a way back"
            await asyncio.to_thread(directory.abandon, config)
            await asyncio.to_thread(upgrade.request_revert)
            log.error("migration_abandoned", version=COMMIT)
            await stop.wait()  # the guard restarts the agent
        if result.outcome is not Outcome.CONVERTED:
            continue

        # The agent may have stopped before its snapshot has reached the disk.
        if await asyncio.to_thread(directory.has_snapshot_from, config, result.converted_index):
            loopback_servers = await find_loopback_addresses(result.server_urls)
            await asyncio.to_thread(directory.finish, config, loopback_servers)
            log.info("migration_finished", version=COMMIT)
            return


async def _run_core(config: Config, upgrade: GuardedUpgrade | None, stop: asyncio.Event) -> MigrationComponent:
    """Run an agent without features until the cluster's state has an outcome, or `stop` is set."""
    ended = asyncio.Event()

    def build_component(context: AgentContext) -> MigrationComponent:
        return MigrationComponent(context.get(ClusterComponent), upgrade, ended)

    async def end_at_stop() -> None:
        await stop.wait()
        ended.set()

    @web.middleware
    async def refuse(request: web.Request, handler: Handler) -> web.Response:
        detail = f"this node is migrating the cluster from version {COMMIT}: {component.activity}"
        return problem_response(Problem(title="Migrating", status=503, detail=detail, safe_to_retry=True))

    routes = Routes()
    routes.setup(lambda app: app.middlewares.insert(0, refuse))
    token = await asyncio.to_thread(load_secrets, config)
    async with Agent.open(config, token, [AgentParts([routes], [build_component, LeaseComponent])]) as agent:
        component = agent.context.get(MigrationComponent)
        agent.duty_runners.clear()  # nothing may change the state that is being converted
        await run_with_background(agent.run(ended), end_at_stop(), keep_serving(config.data_dir))
    return component
