"""The agent process's lifecycle, from configuration to shutdown. The agent restarts if its Raft log is superseded."""

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr

import structlog
import uvloop

from swarmlet._util import interpreter
from swarmlet._util.diagnostic_threads import start_diagnostic_threads
from swarmlet._util.loading import build_models, list_own_modules
from swarmlet._util.logging import configure_logging
from swarmlet._util.packed_wheels import LIBRARIES, PackedWheelFinder
from swarmlet._util.waiting import wait_for_event
from swarmlet.agent.agent import Agent
from swarmlet.agent.component import AgentParts
from swarmlet.cli.terminal import unwrap
from swarmlet.cluster.identity.bootstrap import FIRST_TOKEN, JOIN_TOKEN_FILE, AlreadyMember, bootstrap_cluster
from swarmlet.cluster.identity.join_client import JoinUnanswered
from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
from swarmlet.cluster.pki.trust_file import load_trust_bundle
from swarmlet.cluster.raft.log_filter import LogSuperseded
from swarmlet.cluster.raft.storage import DataDirectory, LogProgress, archive_raft_log
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.doctor.host.basics import run_basic_host_checks
from swarmlet.features.machines.install.joining import join_cluster
from swarmlet.main.features import load_features
from swarmlet.migrations.directory import is_pending
from swarmlet.node.config import Config, check_host, load_secrets
from swarmlet.node.config.cluster_keys import extract_values

JOIN_PAUSE_FIRST_S = 0.1
JOIN_PAUSE_MAX_S = 3.0
JOIN_PAUSE_GROWTH = 1.3

log = structlog.get_logger()


def run_agent(config: Config) -> int:
    """Run the agent until SIGTERM or SIGINT, and return the exit status. Raises `ConfigError` before any write."""
    check_host(config, skips_membership=is_pending(config.data_dir))
    with redirect_stderr(unwrap(sys.stderr)):  # the log has colours, and quotes its values itself
        configure_logging(config.log.level, config.log.format)
    for result in run_basic_host_checks(config):
        if result.needs_attention:
            log.warning("host_check", check=result.check, problem=result.message, fix=result.fix)

    os.umask(0o077)
    interpreter.forbid_core_dumps()
    # Some libraries are shipped as packed wheels. This finder unpacks each one when it is first imported.
    sys.meta_path.append(PackedWheelFinder(config.data_dir.absolute() / LIBRARIES))
    features = load_features()
    build_models(list_own_modules().values())
    interpreter.tune_interpreter()
    start_diagnostic_threads()

    status = 0
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_run(config, features))
    except* SwarmletError as group:
        status = 1
        for error in _flatten_errors(group):
            sys.stderr.write(f"swarmlet: {error}\n")
    return status


def _flatten_errors(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    leaves = []
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            leaves += _flatten_errors(error)
        else:
            leaves.append(error)
    return leaves


async def _run(config: Config, features: Sequence[AgentParts]) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    if is_pending(config.data_dir):
        from swarmlet.main.migration import migrate

        await migrate(config, stop)
        if stop.is_set():
            return
        config = await asyncio.to_thread(config.reload)
    await asyncio.to_thread(bootstrap_if_needed, config)
    await join_if_needed(config, stop)
    while not stop.is_set():
        superseded = await _run_until_superseded(config, features, stop)
        if superseded is None:
            return
        # A disaster recovery has given the cluster a new Raft log, which supersedes this node's. Archive the old log
        # and restart with an empty one. No task is stopped before this node has caught up.
        log.warning("log_superseded", error=str(superseded))
        await asyncio.to_thread(_archive_superseded_log, config, superseded)
        interpreter.unfreeze_gc()  # frees the old agent's objects, which were exempt from garbage collection


async def _run_until_superseded(
    config: Config, features: Sequence[AgentParts], stop: asyncio.Event
) -> LogSuperseded | None:
    """Run one agent until it is stopped (returning None) or its log is superseded (returning that error)."""
    token = await asyncio.to_thread(load_secrets, config)
    superseded: LogSuperseded | None = None
    async with Agent.open(config, token, features) as agent:
        interpreter.freeze_gc()
        try:
            await agent.run(stop)
        except* LogSuperseded as group:
            superseded = next(error for error in _flatten_errors(group) if isinstance(error, LogSuperseded))
    return superseded


def _archive_superseded_log(config: Config, superseded: LogSuperseded) -> None:
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as data:
        archive_raft_log(data.raft_log, "superseded", LogProgress(lineage=superseded.newer))


def bootstrap_if_needed(config: Config) -> None:
    """Create the cluster if `bootstrap` is set and the data directory is blank."""
    if not config.bootstrap:
        return
    token_file = config.data_dir / JOIN_TOKEN_FILE
    try:
        bootstrap_cluster(
            config.data_dir, config.cluster, config.name, [FIRST_TOKEN], token_file, extract_values(config)
        )
    except AlreadyMember:  # normal on every start but the first
        if not load_trust_bundle(config.data_dir).certificate:
            remedy = "replace it with join and join_token, or empty the data directory to create a new cluster"
            raise config.error("bootstrap", f"is set on a member that has lost its certificate: {remedy}") from None
    else:
        log.info("cluster_bootstrapped", join_token_file=str(token_file))


async def join_if_needed(config: Config, stop: asyncio.Event) -> None:
    """Join the cluster if `join_token` is set and the node has no certificate, retrying until a voter responds.

    Raises `JoinRefused`.
    """
    pause_s = JOIN_PAUSE_FIRST_S
    while config.join_token and not stop.is_set() and not load_trust_bundle(config.data_dir).certificate:
        try:
            await join_cluster(config, ParsedJoinToken.parse(config.join_token), config.join)
        except JoinUnanswered as error:
            log.info("waiting_to_join", error=str(error))
            await wait_for_event(stop, pause_s)
            pause_s = min(JOIN_PAUSE_GROWTH * pause_s, JOIN_PAUSE_MAX_S)
