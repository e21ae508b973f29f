"""The order of the task runner's components."""

from swarmlet.agent.component import AgentParts
from swarmlet.main.task_runner.floating_ips import FloatingIpsComponent
from swarmlet.main.task_runner.leader import LeaderComponent
from swarmlet.main.task_runner.network import NetworkComponent
from swarmlet.main.task_runner.problems import NodeProblemsComponent
from swarmlet.main.task_runner.reports import HostReportsComponent
from swarmlet.main.task_runner.tasks import TasksComponent

# Components stop in reverse order, so a host that shuts down gives up its floating IPs before it drains its tasks.
TASK_RUNNER = AgentParts(
    components=[
        NetworkComponent,
        TasksComponent,
        HostReportsComponent,
        LeaderComponent,
        FloatingIpsComponent,
        NodeProblemsComponent,
    ]
)
