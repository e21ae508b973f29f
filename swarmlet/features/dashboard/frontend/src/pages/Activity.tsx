/** The cluster's events and its audit log, both newest first. */
import type { ActivityView, AuditRecordView } from "../api/schema";
import { Search, Select, Toggle } from "../components/controls";
import { Card, Loaded, Notice, Page } from "../components/layout";
import { badgeColumn, Table } from "../components/Table";
import { formatDate } from "../logic/format";
import { matchesSearch } from "../logic/text";
import { Feed } from "../panels/Feed";
import { useApi } from "../state/resource";
import { getParameter } from "../state/route";

const AUDIT_RECORDS_MAX = 500;
const KINDS = ["", "deploy", "rollout", "crash", "volume", "backup", "node", "alert"];
const OUTCOMES: [string, string][] = [
  ["", "All outcomes"],
  ["done", "Changes"],
  ["read", "Reads"],
  ["denied", "Denied"],
  ["refused", "Refused"],
];

export function EventsPage() {
  const [kind, onlyFailures, search] = [getParameter("kind"), getParameter("failures"), getParameter("q")];
  const stacks = useApi("/v1/stacks").data?.items.map(({ name }) => name) ?? [];
  const matches = (entry: ActivityView) =>
    (!kind || entry.kind === kind) && (!onlyFailures || entry.is_failure) && matchesSearch(entry.text, search);
  const actions = (
    <>
      <Toggle name="failures" label="Only failures" />
      <Select
        name="stack"
        label="Stack"
        options={[...new Set(["", getParameter("stack"), ...stacks])].map((name) => [name, name || "All stacks"])}
      />
      <Select name="kind" label="Kind" options={KINDS.map((name) => [name, name || "All kinds"])} />
      <Search label="Filter" />
    </>
  );
  return (
    <Page title="Events" actions={actions}>
      <Card>
        <Feed stack={getParameter("stack")} matches={matches} />
      </Card>
    </Page>
  );
}

export function AuditPage() {
  const audit = useApi("/v1/audit", { limit: AUDIT_RECORDS_MAX, outcome: getParameter("outcome") });
  return (
    <Page
      title="Audit"
      actions={
        <>
          <Select name="outcome" label="Outcome" options={OUTCOMES} />
          <Search label="Filter" />
        </>
      }
    >
      <Loaded from={audit}>
        {({ items, missing }) => (
          <>
            <Notice
              text={Object.entries(missing).map(([node, reason]) => `The records of ${node} are missing: ${reason}`)}
            />
            <Card>
              <Table<AuditRecordView>
                rows={[...items].reverse()}
                empty="There are no such records."
                columns={[
                  {
                    title: "Time",
                    value: (record) => record.at,
                    cell: (record) => <time>{formatDate(record.at)}</time>,
                  },
                  { title: "User", value: (record) => record.who || "anonymous" },
                  { title: "Method", value: (record) => record.action },
                  {
                    title: "Target",
                    value: (record) => record.target,
                    cell: ({ target, reason }) => (
                      <>
                        {target}
                        <small>{reason}</small>
                      </>
                    ),
                    wraps: true,
                  },
                  badgeColumn("Outcome", (record) => record.outcome),
                  { title: "Source", value: (record) => record.source },
                  { title: "Node", value: (record) => record.node },
                ]}
              />
            </Card>
            {items.length === AUDIT_RECORDS_MAX && (
              <p class="muted">
                For older records, use <code>swarmlet auth audit</code>.
              </p>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}
