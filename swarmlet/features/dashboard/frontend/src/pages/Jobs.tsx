/** The list of jobs, a job's runs, and one run. A job's own page is that of its service. */
import { ActionButton } from "../actions/ActionDialog";
import { runJob } from "../actions/catalog";
import type { JobRunView, JobView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Loaded, Notice, Page } from "../components/layout";
import { badgeColumn, linkColumn, Table, timeColumn } from "../components/Table";
import { Link, Time } from "../components/values";
import { formatCount, formatDuration } from "../logic/format";
import { MergedLogs } from "../panels/Logs";
import { useApi } from "../state/resource";

export function JobsPage() {
  return (
    <Page title="Jobs" actions={<Search label="Filter" />}>
      <Card>
        <Loaded from={useApi("/v1/jobs")}>
          {({ items }) => (
            <Table<JobView>
              rows={items}
              empty={
                <>
                  There are no jobs. A service with <code>x-swarmlet.job</code> runs once or on a schedule.
                </>
              }
              columns={[
                linkColumn("Job", "services", (job) => job.id),
                badgeColumn("Status", (job) => job.status),
                badgeColumn("Last run", (job) => job.last?.state ?? "none"),
                timeColumn("Started", (job) => job.last?.started_at),
                {
                  title: "Schedule",
                  cell: (job) =>
                    job.schedule ? (
                      <code>
                        {job.schedule} {job.time_zone}
                      </code>
                    ) : (
                      "on deploy"
                    ),
                },
                timeColumn("Next run", (job) => job.next_at),
                { title: "Problem", value: describeProblem, cell: (job) => <Problem job={job} />, wraps: true },
                { title: "Action", cell: (job) => <ActionButton action={runJob(job)} /> },
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}

const describeProblem = (job: JobView) => job.problem || job.last?.reason || "";

function Problem({ job }: { job: JobView }) {
  if (!job.missed && !describeProblem(job)) return null;
  return (
    <>
      {describeProblem(job)}
      {job.missed > 0 && (
        <small>
          {formatCount(job.missed, "missed run")}, the last <Time at={job.missed_last} />
        </small>
      )}
    </>
  );
}

export function JobRuns({ job }: { job: string }) {
  return (
    <Card title="Runs">
      <Loaded from={useApi("/v1/jobs/{job}", { job })}>
        {({ runs }) => (
          <Table<JobRunView>
            rows={runs}
            empty="This job has not run yet."
            columns={[
              {
                title: "Run",
                value: (run) => run.number,
                cell: (run) => <Link to="runs" id={run.id} text={`Run ${run.number}`} />,
              },
              badgeColumn("State", (run) => run.state),
              { title: "Trigger", value: (run) => run.cause },
              { title: "Completed", value: (run) => `${run.succeeded}/${run.completions}` },
              timeColumn("Started", (run) => run.started_at),
              {
                title: "Duration",
                cell: (run) => formatDuration(run.ended_at && run.started_at && run.ended_at - run.started_at),
              },
              { title: "Reason", value: (run) => run.reason, wraps: true },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function RunPage({ id }: { id: string }) {
  const resource = useApi("/v1/runs/{run}", { run: id });
  const run = resource.data;
  return (
    <Page title={`Run ${run?.number ?? ""}`} parent={run && <Link to="services" id={run.job} />} state={run?.state}>
      <Notice text={run?.reason} />
      <Loaded from={resource}>{({ tasks }) => <MergedLogs tasks={tasks} />}</Loaded>
    </Page>
  );
}
