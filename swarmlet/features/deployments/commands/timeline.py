"""List the data to which a stack or a volume can be restored, each with the command that does it."""

import sys
from collections.abc import Sequence

from swarmlet.cli.listing import show_table
from swarmlet.cli.output import format_count, format_time, is_machine_readable
from swarmlet.features.deployments.endpoints import RestorePointView
from swarmlet.model.deployments import RestorePointKind
from swarmlet.model.quantities import format_name_list


def show_timeline(stack: str, points: Sequence[RestorePointView]) -> None:
    """Print a stack's restore points, newest first. Its many points in time share one row."""
    times = [point for point in points if point.kind is RestorePointKind.POINT and not point.unavailable]
    rows = [point for point in points if point.kind is not RestorePointKind.POINT or point in times[:1]]

    def describe_data(point: RestorePointView) -> str:
        match point.kind:
            case RestorePointKind.SNAPSHOT if point.before_deployment:
                return f"snapshot before deployment {point.before_deployment}"
            case RestorePointKind.SNAPSHOT:
                return "snapshot before an earlier deployment"
            case RestorePointKind.REPLACED if point.before_deployment:
                return f"replaced by deployment {point.before_deployment}"
            case RestorePointKind.REPLACED:
                return f"replaced data of {format_name_list(sorted(point.volumes))}"
            case RestorePointKind.DIVERGED:
                return f"data of {format_name_list(sorted(point.volumes))} from a node that has returned"
            case RestorePointKind.BACKUP:
                return "backup"
            case RestorePointKind.POINT:
                return f"{format_count(len(times), 'point')} in time since {format_time(times[-1].taken_at)}"

    show_table(
        points if is_machine_readable() else rows,
        "time=taken_at data=kind deployment command=id",
        time=lambda point: format_time(point.taken_at, "second"),
        data=describe_data,
        deployment=lambda point: point.deployment or "-",
        command=lambda point: point.unavailable or _format_command(stack, point),
    )
    sys.stdout.flush()  # the error that follows belongs below the table, also in a pipe


def _format_command(stack: str, point: RestorePointView) -> str:
    if point.kind is RestorePointKind.POINT:
        return f"swarmlet restore {stack} --at '{format_time(point.taken_at, 'second')}'"
    if point.before_deployment:
        return f"swarmlet restore {stack} --before {point.before_deployment}"
    return f"swarmlet restore {stack} --from {point.id}"
