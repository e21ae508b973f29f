/** The list of nodes and node pools, and one node. */
import { ActionButton } from "../actions/ActionDialog";
import { drain, toggleCordon } from "../actions/catalog";
import { addNode } from "../actions/cluster";
import type { DrainView, MachineView, NodePoolView, NodeView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Empty, Facts, Loaded, Notice, Page, Tabs } from "../components/layout";
import { badgeColumn, Table, timeColumn, type Column } from "../components/Table";
import { Link, Links, Usage } from "../components/values";
import { formatBytes, formatCount, formatNumber } from "../logic/format";
import { nodeHealth } from "../logic/health";
import { Diagnosis } from "../panels/Diagnosis";
import { Metrics } from "../panels/Metrics";
import { Tasks } from "../panels/Tasks";
import { useApi } from "../state/resource";

/** The columns for the load of whole hosts against their capacity. It includes programs other than tasks. */
function useHostColumns(): Column<NodeView>[] {
  const { data, error } = useApi("/v1/metrics/hosts");
  const hostOf = ({ id }: NodeView) => (error ? undefined : data?.items.find(({ node }) => node === id));
  type Read = (node: NodeView) => number | null | undefined;
  const column = (title: string, used: Read, limit: Read, format: typeof formatBytes): Column<NodeView> => ({
    title,
    value: (node) => (used(node) ?? 0) / (limit(node) || 1),
    cell: (node) => (
      <Usage used={used(node) ?? null} limit={used(node) == null ? null : (limit(node) ?? null)} format={format} />
    ),
  });
  return [
    column(
      "CPU",
      (node) => hostOf(node)?.cpu_cores,
      (node) => node.cpus,
      formatNumber,
    ),
    column(
      "Memory",
      (node) => hostOf(node)?.memory_bytes,
      (node) => node.memory_bytes,
      formatBytes,
    ),
    column(
      "Disk",
      (node) => hostOf(node)?.disk_used_bytes,
      (node) => hostOf(node)?.disk_size_bytes,
      formatBytes,
    ),
  ];
}

const roleOf = (node: NodeView) => (node.node_role === "node" ? "worker" : node.role);
const labelsOf = (node: NodeView) => Object.entries(node.labels).map((label) => label.join("="));
const chips = (texts: string[]) =>
  texts.length > 0 && (
    <span class="row">
      {texts.map((text) => (
        <code class="chip">{text}</code>
      ))}
    </span>
  );

export function NodesPage() {
  return (
    <Page
      title="Nodes"
      actions={
        <>
          <Search label="Filter" />
          <ActionButton action={addNode} primary />
        </>
      }
    >
      <Card>
        <Loaded from={useApi("/v1/nodes")}>{({ items }) => <NodeTable nodes={items} />}</Loaded>
      </Card>
      <Loaded from={useApi("/v1/node-pools")}>
        {({ items }) =>
          items.length ? (
            items.map((pool) => <Pool key={pool.name} pool={pool} />)
          ) : (
            <Card title="Node pools">
              <Empty command="swarmlet machine pool set workers -f pool.yaml">
                There are no pools. A pool adds and removes nodes with demand.
              </Empty>
            </Card>
          )
        }
      </Loaded>
    </Page>
  );
}

export function NodeTable({ nodes }: { nodes: NodeView[] }) {
  return (
    <Table<NodeView>
      rows={nodes}
      empty="No node has joined yet."
      columns={[
        {
          title: "Node",
          value: (node) => node.name,
          cell: (node) => <Link to="nodes" id={node.id} text={node.name} />,
        },
        badgeColumn("Status", nodeHealth),
        { title: "Role", value: roleOf },
        { title: "Tasks", value: (node) => node.tasks },
        ...useHostColumns(),
        { title: "Address", value: (node) => node.address },
        {
          title: "Labels",
          value: (node) => labelsOf(node).join(" "),
          cell: (node) => chips(labelsOf(node)),
          wraps: true,
        },
      ]}
    />
  );
}

function Pool({ pool }: { pool: NodePoolView }) {
  return (
    <Card title={`Pool ${pool.name}${pool.is_removed ? " (being removed)" : ""}`}>
      <Facts
        facts={{
          Provider: pool.provider,
          Machines: pool.machines.length,
          Range: `${pool.min_count} to ${pool.max_count}`,
          "Hourly cost": <Usage used={pool.hourly_cost} limit={pool.max_hourly_cost} format={formatNumber} />,
        }}
      />
      {pool.decisions.map(({ message, problem }) => (
        <Notice tone={problem ? "warn" : "neutral"} text={message} />
      ))}
      <Table<MachineView>
        rows={pool.machines}
        empty="This pool has no machines."
        columns={[
          {
            title: "Machine",
            value: (machine) => machine.name,
            cell: ({ node, name }) => <Link to="nodes" id={node} text={name} />,
          },
          badgeColumn("State", (machine) => machine.state),
          { title: "Size", value: ({ offer }) => `${offer.size} ${offer.location}` },
          timeColumn("Since", (machine) => machine.since),
          { title: "Reason", value: (machine) => machine.reason, wraps: true },
        ]}
      />
    </Card>
  );
}

export function NodePage({ id }: { id: string }) {
  const resource = useApi("/v1/nodes/{node}", { node: id });
  const { data } = resource;
  const hostColumns = useHostColumns();
  const nodes = useApi("/v1/nodes").data?.items;
  const actions = data && (
    <>
      <ActionButton action={toggleCordon(data)} />
      {!data.drain && nodes && <ActionButton action={drain(data, nodes)} />}
    </>
  );
  return (
    <Page
      title={data?.name ?? id}
      parent={<a href="#/nodes">Nodes</a>}
      state={data && nodeHealth(data)}
      actions={actions}
    >
      <Loaded from={resource}>
        {(node) => (
          <>
            <Notice text={node.problems} />
            {node.drain && <Notice tone={node.drain.is_blocked ? "warn" : "busy"} text={describeDrain(node.drain)} />}
            <Card>
              <Facts
                facts={{
                  Role: roleOf(node),
                  Address: node.address,
                  ...Object.fromEntries(hostColumns.map(({ title, cell }) => [title, cell!(node)])),
                  "Used by tasks": `${formatNumber(node.cpus_used)} cores, ${formatBytes(node.memory_used_bytes)}`,
                  Version: node.version,
                  Reboot: node.reboot_step || (node.reboot_reason !== "" && `needed: ${node.reboot_reason}`),
                  Runtime: `${node.runtime} ${node.architecture}`,
                  Volumes: node.data.length > 0 && <Links to="volumes" ids={node.data} />,
                  Labels: chips(labelsOf(node)),
                  Taints: chips(node.taints.map(({ key, value, effect }) => `${key}=${value}:${effect}`)),
                }}
              />
            </Card>
            <Tabs
              tabs={{
                Tasks: <Tasks node={node.id} />,
                Metrics: <Metrics node={node.id} />,
                Diagnosis: <Diagnosis target={node.id} />,
              }}
            />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function describeDrain({ left, waits_for, moving_volumes, staying_volumes, moving_blobs }: DrainView): string[] {
  return [
    ...Object.entries(left).map(
      ([service, count]) => `${service}: ${waits_for[service] ?? `${formatCount(count, "task")} left`}`,
    ),
    ...Object.entries({ ...moving_volumes, ...staying_volumes }).map(([volume, state]) => `Volume ${volume}: ${state}`),
    moving_blobs ? `${formatCount(moving_blobs, "image layer")} left to copy` : "",
  ];
}
