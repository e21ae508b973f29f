"""The commands of one host: its agent, what that is configured with, and its data.

`restore` and `recover` work on a data directory whose agent does not run.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

import swarmlet
from swarmlet.cli.entry import run
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import is_for_programs, print_record
from swarmlet.errors import Failed

config_app = typer.Typer(
    no_args_is_help=True, help="A node's configuration file (check, example), and configs that services mount."
)

ConfigOption = Annotated[Path, typer.Option("--config", "-c", help="The node's configuration file (TOML).")]
SettingsOption = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override one key, such as api.listen=….")
]
IdentityOption = Annotated[
    Path | None,
    typer.Option("--identity", "-i", help="Opens what is sealed: an age key or a voter's node.key."),
]


def agent(config: ConfigOption, settings: SettingsOption = None) -> None:
    """Run this host's agent until it is told to stop. Containers go on running without it."""
    raise SystemExit(run(config, settings or []))


@config_app.command("check")
def config_check(
    file: Annotated[Path, typer.Argument(help="The configuration file.")], settings: SettingsOption = None
) -> None:
    """Say whether an agent on this host could start with this file. Writes nothing."""
    from swarmlet.node.config import Config, check_engine, check_host, is_running, load_secrets

    loaded = Config.load(file, settings or [])
    running = is_running(loaded)
    load_secrets(loaded) if running else check_host(loaded)
    engine = check_engine(loaded)
    if is_for_programs():
        node = {"name": loaded.name, "cluster": loaded.cluster}
        print_record({"file": str(file), **node, "running": running, "runtime": engine})
        return
    rest = "; its agent is running, so its addresses were not tried" if running else ""
    print(f"{file}: good: node '{loaded.name}' of cluster '{loaded.cluster}', with {engine}{rest}")


@config_app.command("example")
def config_example() -> None:
    """Print a commented configuration with every key."""
    from swarmlet.node.config import example

    print(example(), end="")


def version() -> None:
    """Print the version."""
    print_record({"version": swarmlet.__version__}) if is_for_programs() else print(swarmlet.__version__)


def restore(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A backup.")],
    config: ConfigOption,
    settings: SettingsOption = None,
    other_cluster: Annotated[
        bool, typer.Option("--other-cluster", help="Also if the backup is of a cluster with another name.")
    ] = False,
    identity: IdentityOption = None,
    without_secrets: Annotated[
        bool, typer.Option("--without-secrets", help="Also if no key opens it: all that is sealed is lost.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Make this node, which has no state yet, the first of a new cluster that holds a backup. Then start its agent."""
    from swarmlet.cluster.recovery.recover import restore
    from swarmlet.node.config import Config

    loaded = Config.load(config, settings or [])
    head = restore(loaded, file, other_cluster, identity, without_secrets, dry_run=dry_run)
    node = f"{loaded.data_dir}: node '{loaded.name}'"
    held = f"cluster '{head.cluster}' as of store revision {head.revision}"
    if dry_run:
        print(f"dry run: {node} would hold {held}")
    else:
        print(
            f"{node} holds {held}; start its agent, then join the others with empty data directories "
            "(and new tokens: `swarmlet token create`)"
        )
    print("tokens and client certificates of the API are not restored: issue them again", file=sys.stderr)
    if without_secrets:
        lost = "secrets, configs, environments, commands, labels and kv values that no key here opens"
        print(
            f"warning: {lost} {'would be' if dry_run else 'are'} lost: rotate, deploy and put them again",
            file=sys.stderr,
        )


def recover(
    config: ConfigOption,
    survivor: Annotated[
        bool, typer.Option("--survivor", help="The quorum is lost for good: go on with what this node has.")
    ] = False,
    discard: Annotated[
        bool, typer.Option("--discard", help="This node's log is damaged: set it aside and get it anew from the peers.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do it. Without, only what was found is said.")] = False,
    settings: SettingsOption = None,
) -> None:
    """Bring a cluster back from one survivor, or a node whose log is damaged into its cluster. Stop its agent first."""
    from swarmlet.cluster.recovery.recover import recover_discard, recover_survivor
    from swarmlet.node.config import Config

    def confirmed(found: Sequence[str]) -> bool:
        print(*found, sep="\n", file=sys.stderr)
        return yes

    if survivor == discard:
        told = "give either --survivor (the quorum is lost) or --discard (this node's log is damaged)"
        raise Failed("ChooseOne", told)
    loaded = Config.load(config, settings or [])
    if discard:
        done = (
            f"{recover_discard(loaded, confirmed)}: the old log; start the agent, it gets the log anew from its peers"
        )
    else:
        recover_survivor(loaded, confirmed)
        done = "this node is the only voter now: start its agent; the other survivors join it by themselves"
    if not yes:
        told = "nothing was changed: read what is above, then repeat the command with --yes"
        raise Failed("NotConfirmed", told)
    print(done)
