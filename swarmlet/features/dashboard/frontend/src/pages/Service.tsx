/** One service or job. */
import { ActionButton } from "../actions/ActionDialog";
import { restart, runJob, scale } from "../actions/catalog";
import { rollBackService } from "../actions/undo";
import type { ServiceView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Facts, Loaded, Notice, Page, Tabs } from "../components/layout";
import { Table } from "../components/Table";
import { ImageName, Link, Links, Time } from "../components/values";
import { stackOf } from "../logic/format";
import { isJob } from "../logic/health";
import { Crashes } from "../panels/Crashes";
import { Diagnosis } from "../panels/Diagnosis";
import { Logs } from "../panels/Logs";
import { Metrics } from "../panels/Metrics";
import { Revisions, Rollout } from "../panels/Revisions";
import { Endpoints, Readiness } from "../panels/Services";
import { Tasks } from "../panels/Tasks";
import { Terminal } from "../panels/Terminal";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";
import { JobRuns } from "./Jobs";

export function ServicePage({ id }: { id: string }) {
  const resource = useApi("/v1/services/{service}", { service: id });
  const { data } = resource;
  return (
    <Page
      title={id}
      parent={<Link to="stacks" id={stackOf(id)} />}
      state={data?.status}
      actions={data && <Actions service={data} />}
    >
      <Loaded from={resource}>
        {(service) => (
          <>
            <Notice
              text={[
                service.verdict || service.problem,
                ...Object.entries(service.per_node)
                  .slice(0, 5)
                  .map((entry) => entry.join(": ")),
              ]}
            />
            <Summary service={service} />
            <Rollout service={service} />
            <Tabs
              tabs={{
                Runs: isJob(service) && <JobRuns job={id} />,
                Tasks: <Tasks service={id} currentRevision={service.revision} />,
                Logs: <Logs service={id} />,
                Metrics: <Metrics service={id} />,
                Diagnosis: (
                  <div class="grid">
                    <Diagnosis target={id} />
                    <Crashes service={id} />
                  </div>
                ),
                Revisions: !isJob(service) && <Revisions service={id} />,
                Configuration: <Configuration service={id} />,
                Terminal: can("exec", service.stack) && <Terminal service={id} />,
              }}
            />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Actions({ service }: { service: ServiceView }) {
  if (isJob(service)) return <ActionButton action={runJob(service)} />;
  return (
    <>
      {service.mode === "replicated" && <ActionButton action={scale(service)} />}
      <ActionButton action={restart(service)} />
      <ActionButton action={rollBackService(service)} />
    </>
  );
}

function Summary({ service }: { service: ServiceView }) {
  const ingress = useApi("/v1/ingress").data;
  const volumes = useApi("/v1/volumes").data?.items.filter((volume) => volume.used_by.includes(service.id)) ?? [];
  const { rollout } = service;
  return (
    <Card>
      <Facts
        facts={{
          Ready: <Readiness service={service} />,
          Image: <ImageName image={service.image} />,
          Mode: service.mode,
          Revision: !!rollout && (
            <>
              {rollout.number}
              {rollout.rollback && " (rollback)"} · <Time at={rollout.started_at} />
            </>
          ),
          Endpoints: <Endpoints services={[service]} ingress={ingress} />,
          Volumes: volumes.length > 0 && <Links to="volumes" ids={volumes.map((volume) => volume.name)} />,
        }}
      />
    </Card>
  );
}

function Configuration({ service }: { service: string }) {
  return (
    <Card title="Configuration" actions={<Search label="Filter" />}>
      <Loaded from={useApi("/v1/services/{service}/config", { service, mask: 1 })}>
        {({ fields }) => (
          <Table
            rows={Object.entries(fields)}
            empty="All settings have their defaults."
            columns={[
              { title: "Key", value: ([key]) => key },
              { title: "Value", value: ([, value]) => value, cell: ([, value]) => <code>{value}</code>, wraps: true },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
