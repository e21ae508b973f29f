"""`swarmlet agent`: run this host's agent, and work with its configuration file.

The agent runs for months in this process, so this module imports as little as possible.
"""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.platform import require_agent_platform
from swarmlet.cli.config_options import SettingsOption
from swarmlet.cli.output import is_machine_readable, print_record

app = typer.Typer(name="agent", subcommand_metavar="[COMMAND]")


@app.callback(invoke_without_command=True)
def agent(
    context: typer.Context,
    config: Annotated[Path | None, typer.Option("--config", "-c", help="The node's configuration file (TOML).")] = None,
    settings: SettingsOption = None,
) -> None:
    """Run this host's agent: swarmlet agent --config FILE.

    It runs in the foreground until SIGTERM or Ctrl-C. Containers keep running when it stops.
    """
    if context.invoked_subcommand is not None:
        if config or settings:
            raise typer.BadParameter(f"put the file and --set after '{context.invoked_subcommand}'")
        return
    if config is None:
        raise typer.BadParameter("missing option '--config'")
    require_agent_platform()
    from swarmlet._util.interpreter import hide_rich

    hide_rich()
    from swarmlet.migrations.directory import load_config

    node_config = load_config(config, settings or [])  # first, so that an error need not wait for the next import
    from swarmlet.main.agent_process import run_agent

    raise typer.Exit(run_agent(node_config))


@app.command()
def start() -> None:
    """Start the agent as a service with this host's existing configuration and data, such as after reinstalling."""
    require_agent_platform()
    from swarmlet.errors import ActionFailed
    from swarmlet.features.machines.commands.installation import finish_installation
    from swarmlet.migrations.directory import is_pending, load_config
    from swarmlet.node.config import check_host, is_agent_running
    from swarmlet.node.config.live import load_applied_config
    from swarmlet.node.config.planned import default_config_path

    config = load_config(default_config_path())
    if is_agent_running(config):
        raise ActionFailed("AgentRuns", "this host's agent is already running: see 'swarmlet status'")
    check_host(config, skips_membership=is_pending(config.data_dir))
    finish_installation(load_applied_config(config), start=True, success_message=f"{config.name} has started")


@app.command()
def check_config(
    file: Annotated[Path, typer.Argument(help="The configuration file.")], settings: SettingsOption = None
) -> None:
    """Check that an agent could start on this host with a configuration file."""
    require_agent_platform()
    from swarmlet.migrations.directory import is_pending, load_config
    from swarmlet.node.config import check_engine, check_host, is_agent_running, load_secrets

    loaded = load_config(file, settings or [])
    running = is_agent_running(loaded)
    # A running agent occupies the configured ports, so the full host check would fail. Check only the secret files.
    if running:
        load_secrets(loaded)
    else:
        check_host(loaded, skips_membership=is_pending(loaded.data_dir))
    engine = check_engine(loaded)
    if is_machine_readable():
        node = {"name": loaded.name, "cluster": loaded.cluster}
        print_record({"file": str(file), **node, "running": running, "runtime": engine})
        return
    caveat = "; its agent is running, so its addresses were not checked" if running else ""
    print(f"{file}: valid: node '{loaded.name}' of cluster '{loaded.cluster}', with {engine}{caveat}")


@app.command()
def example_config() -> None:
    """Print a commented configuration file with every key."""
    from swarmlet.node.config import render_example_config

    print(render_example_config(), end="")
