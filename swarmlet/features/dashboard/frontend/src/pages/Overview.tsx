/** The whole cluster on one page. It loads no tasks. */
import { Card, Loaded, Page } from "../components/layout";
import { Bar } from "../components/values";
import { isCounted, isTemporary } from "../logic/health";
import { Feed } from "../panels/Feed";
import { Metrics } from "../panels/Metrics";
import { Problems } from "../panels/Problems";
import { Services } from "../panels/Services";
import { can, status } from "../state/cluster";
import { useApi } from "../state/resource";
import { NodeTable } from "./Nodes";
import { NewStackLink, Welcome } from "./Stacks";

const RECENT_EVENTS = 6;

export function OverviewPage() {
  const services = useApi("/v1/services");
  const nodes = useApi(can("read") && "/v1/nodes");
  const items = services.data?.items.filter((service) => !isTemporary(service));
  const serving = items?.filter(isCounted);
  const countTasks = (key: "ready" | "desired") => serving?.reduce((total, service) => total + service[key], 0);
  const cluster = status.value.data;
  // The table below also has the nodes that are still joining, and both must agree.
  const listed = nodes.data?.items;
  const isEmpty = items?.length === 0;
  return (
    <Page title="Overview" actions={!isEmpty && <NewStackLink />}>
      {isEmpty ? (
        <Welcome title="Nothing is deployed yet" />
      ) : (
        <div class="tiles">
          <Tile
            label="Services healthy"
            count={serving?.filter((service) => service.status === "healthy").length}
            total={serving?.length}
          />
          <Tile label="Tasks ready" count={countTasks("ready")} total={countTasks("desired")} />
          <Tile
            label="Nodes up"
            count={listed?.filter((node) => node.liveness === "alive").length ?? cluster?.nodes_alive}
            total={listed?.length ?? cluster?.nodes_total}
          />
        </div>
      )}
      <Problems services={items ?? []} nodes={listed ?? []} />
      {!isEmpty && <Services services={{ ...services, data: items && { items } }} />}
      {can("read") && (
        <Card title="Nodes">
          <Loaded from={nodes}>{({ items }) => <NodeTable nodes={items} />}</Loaded>
        </Card>
      )}
      <Card title="Recent activity" actions={<a href="#/events">All events</a>}>
        <Feed limit={RECENT_EVENTS} />
      </Card>
    </Page>
  );
}

function Tile({ label, count, total = 0 }: { label: string; count?: number; total?: number }) {
  return (
    <div class="card tile">
      <p class="muted">{label}</p>
      <p>
        <strong>{count ?? "–"}</strong> {count !== undefined && <span class="muted">of {total}</span>}
      </p>
      <Bar share={(count ?? 0) / total} tone={count === total ? "good" : "warn"} />
    </div>
  );
}

export const MetricsPage = () => (
  <Page title="Metrics">
    <Metrics />
  </Page>
);
