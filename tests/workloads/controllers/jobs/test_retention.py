"""Job retention: a bounded history, the run that dependents wait for, and nothing of a removed job."""

from swarmlet.model.ids import StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.service.job import JOBS, RunState, TaskOutcome
from swarmlet.model.spec import DependencyCondition, ServiceMode
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.jobs.runs import TASKS_KEPT_MAX
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import APP, a_service, a_stack
from tests.workloads.controllers.job_builders import WORK, JobCluster, a_job, request_run


def test_run_history_and_tasks_per_run_are_bounded() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.deploy(a_job(completions=TASKS_KEPT_MAX + 5, history=2))
    cluster.until_over()
    for number in range(3):
        request_run(cluster, str(number))
        cluster.until_over()

    cluster.settle()

    assert [run.number for run in cluster.runs()] == [3, 4]
    assert len(cluster.tasks(WORK)) == 2 * TASKS_KEPT_MAX


def test_zero_history_keeps_the_awaited_run_without_its_tasks() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.failures = {1: 1}
    job = a_job(retries=0, history=0).services["work"]
    app = a_service("app", depends_on={"work": DependencyCondition.COMPLETED})
    cluster.deploy(a_stack(job, app))
    cluster.settle()
    assert [run.state for run in cluster.runs()] == [RunState.FAILED]
    assert "whose run 1 failed" in cluster.decide().problems[APP].message

    cluster.deploy(a_stack(job, app))
    cluster.settle()

    assert [(run.number, run.state) for run in cluster.runs()] == [(2, RunState.SUCCEEDED)]
    assert (len(cluster.ready()), cluster.tasks(WORK)) == (1, [])


def test_zero_history_keeps_a_failed_run_while_the_next_revision_cannot_start() -> None:
    cluster = JobCluster.of("n1")
    cluster.endless = True
    cluster.deploy(a_job("1", ServiceMode.GLOBAL, history=0))
    cluster.settle()
    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.deploy(a_job("2", ServiceMode.GLOBAL, history=0))
    cluster.settle()

    cluster.deploy(a_job("1", ServiceMode.GLOBAL, history=0))
    cluster.set_liveness("n1", Liveness.ALIVE)
    cluster.endless = False

    assert cluster.until_over().state is RunState.SUCCEEDED


def test_zero_history_deletes_scheduled_runs() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.deploy(a_job(schedule="0 0 * * *", history=0))
    cluster.settle()
    request_run(cluster)
    cluster.until_over()
    cluster.settle()

    assert cluster.runs() == []


def test_removed_job_leaves_nothing_and_runs_again_when_redeployed() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.deploy(a_job())
    cluster.until_over()
    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.deploy(a_job())
    cluster.settle()
    assert [run.number for run in cluster.runs()] == [1, 2]

    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.settle()

    assert (cluster.state.jobs, cluster.state.job_runs, cluster.state.tasks) == ({}, {}, {})


def test_a_job_is_removed_while_its_node_is_lost() -> None:
    cluster = JobCluster.of("n1", "n2")
    cluster.endless = True
    cluster.deploy(a_job(completions=2))
    for _ in range(3):
        cluster.tick()

    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.settle()

    assert (cluster.refused, cluster.state.tasks, cluster.state.job_runs) == ([], {}, {})


def test_redeployed_job_ignores_stale_statuses_of_the_removed_job() -> None:
    cluster = JobCluster.of("n1")
    cluster.deploy(a_job())
    cluster.until_over()
    (former,) = cluster.tasks(WORK)
    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    for _ in range(3):
        cluster.reconcile()
    assert cluster.state.tasks == {} and cluster.status(former) is not None

    cluster.deploy(a_job())
    for _ in range(2):
        cluster.reconcile()

    assert [task.id != former.id for task in cluster.tasks(WORK)] == [True]


def test_redeployed_job_waits_for_its_removed_task_to_stop() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.endless = True
    cluster.deploy(a_job())
    for _ in range(4):
        cluster.tick()
    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.reconcile()

    cluster.deploy(a_job())
    cluster.endless = False
    run = cluster.until_over()

    assert [run.state for run in cluster.runs()] == [RunState.CANCELLED, RunState.SUCCEEDED]
    assert (cluster.runs()[0].reason, run.succeeded) == ("the job was redeployed", 1)
    assert [task.stop_reason for task in cluster.outcomes(TaskOutcome.STOPPED)] == ["service removed"]


def test_job_continues_after_briefly_being_a_service() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.endless = True
    cluster.deploy(a_job())
    for _ in range(4):
        cluster.tick()
    cluster.deploy(a_stack(a_service("work", template=a_job().services["work"].template)))
    clearing = next(
        transaction for transaction in cluster.decide().transactions if "marked for shutdown" in transaction.reason
    )
    # Commit only part, like the first of several transactions: the task is stopped but the job object remains.
    stops = tuple(operation for operation in clearing.operations if not operation.key.startswith(JOBS))
    assert cluster.commit(Transaction(clearing.compares, stops))

    cluster.deploy(a_job())
    cluster.endless = False
    run = cluster.until_over()

    assert (len(cluster.runs()), run.state, run.failed, run.lost) == (1, RunState.SUCCEEDED, 0, 0)


def test_switching_between_service_and_job_replaces_the_tasks() -> None:
    cluster = JobCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service("work", replicas=2)))
    cluster.settle()

    cluster.deploy(a_job("2"))
    cluster.settle()
    assert [task.run for task in cluster.tasks(WORK)] == [cluster.run().id]

    cluster.deploy(a_stack(a_service("work", replicas=2)))
    cluster.settle()
    assert cluster.state.job_runs == {}
    assert {task.run for task in cluster.tasks(WORK)} == {""}
