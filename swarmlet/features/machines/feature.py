"""The declaration of the machines feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.machines.bootstrap.component import ReleasesComponent
    from swarmlet.features.machines.reboot.component import RebootsComponent
    from swarmlet.features.machines.upgrade.component import UpgradesComponent

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.machines.routes.doctor", ["doctor"]),
            RouteModule("swarmlet.features.machines.routes.releases", ["releases"]),
            RouteModule("swarmlet.features.machines.routes.upgrades", ["upgrade"]),
            RouteModule("swarmlet.features.machines.routes.reboots", ["reboot"]),
        ],
        components=[ReleasesComponent, UpgradesComponent, RebootsComponent],
    )


MACHINES = Feature(
    _load,
    commands={
        "machine": "swarmlet.features.machines.commands.machine",
        "init": "swarmlet.features.machines.commands.init",
        "join": "swarmlet.features.machines.commands.join",
        "doctor": "swarmlet.features.machines.commands.doctor",
        "uninstall": "swarmlet.features.machines.commands.uninstall",
    },
    subcommands={"cluster": "swarmlet.features.machines.commands.upgrade"},
    public=(
        "bootstrap.releases",
        "bootstrap.script",
        "commands.installation",
        "commands.provisioning.pools",
        "doctor.host.basics",
        "endpoints",
        "install.joining",
        "providers",
        "release",
        "schema",
        "ssh.declaration",
        "upgrade.joint_restart",
    ),
)
