/** Incidents and silences. */
import { ActionButton } from "../actions/ActionDialog";
import { silence, unsilence } from "../actions/catalog";
import { addReceiver, removeReceiver, testReceiver } from "../actions/cluster";
import type { IncidentView, ReceiverView, SilenceView } from "../api/schema";
import { Search, Toggle } from "../components/controls";
import { Card, Loaded, Page } from "../components/layout";
import { badgeColumn, Table, timeColumn } from "../components/Table";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";
import { getParameter } from "../state/route";

export function AlertsPage() {
  const incidents = useApi("/v1/alerts", { all: getParameter("all") });
  return (
    <Page
      title="Alerts"
      actions={
        <>
          <Toggle name="all" label="Include resolved" />
          <Search label="Filter" />
        </>
      }
    >
      <Card title="Incidents">
        <Loaded from={incidents}>
          {({ items }) => (
            <Table<IncidentView>
              rows={items}
              empty="No alert is firing."
              columns={[
                {
                  title: "Alert",
                  value: ({ subject, rule }) => `${subject} ${rule}`,
                  cell: ({ subject, rule }) => (
                    <>
                      {subject}
                      <small>{rule}</small>
                    </>
                  ),
                },
                badgeColumn("State", (incident) => incident.state),
                { title: "Severity", value: (incident) => incident.severity },
                {
                  title: "Summary",
                  value: (incident) => incident.summary,
                  cell: ({ summary, verdict }) => (
                    <>
                      {summary}
                      <small>{verdict}</small>
                    </>
                  ),
                  wraps: true,
                },
                timeColumn("Opened", (incident) => incident.opened_at),
                ...(getParameter("all")
                  ? [timeColumn<IncidentView>("Resolved", (incident) => incident.resolved_at)]
                  : []),
                {
                  title: "Delivery",
                  value: ({ deliveries }) =>
                    Object.entries(deliveries)
                      .map((entry) => entry.join(": "))
                      .join("; "),
                  wraps: true,
                },
                {
                  title: "Action",
                  cell: (incident) => incident.state === "firing" && <ActionButton action={silence(incident)} />,
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
      {can("read") && <Receivers />}
      {can("read") && <Silences />}
    </Page>
  );
}

function describeNotifications({ kind, only_critical, send_resolved }: ReceiverView): string {
  if (kind === "heartbeat") return "none";
  return `${only_critical ? "only critical" : "all"}, when they fire${send_resolved ? " and resolve" : ""}`;
}

function Receivers() {
  return (
    <Card title="Receivers" actions={<ActionButton action={addReceiver} />}>
      <Loaded from={useApi("/v1/receivers")}>
        {({ items }) => (
          <Table<ReceiverView>
            rows={items}
            empty="There is no receiver, so nobody is notified when an alert fires."
            columns={[
              { title: "Name", value: (receiver) => receiver.name },
              { title: "Kind", value: (receiver) => receiver.kind },
              { title: "Server", value: (receiver) => receiver.server },
              { title: "Alerts", value: describeNotifications },
              {
                title: "Actions",
                cell: ({ name }) => (
                  <span class="row">
                    <ActionButton action={testReceiver(name)} />
                    <ActionButton action={removeReceiver(name)} />
                  </span>
                ),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Silences() {
  return (
    <Card title="Silences">
      <Loaded from={useApi("/v1/silences")}>
        {({ items }) => (
          <Table<SilenceView>
            rows={items}
            empty="Nothing is silenced."
            columns={[
              { title: "Subject", value: (row) => row.subject || "all" },
              { title: "Rule", value: (row) => row.rule ?? "all" },
              { title: "Reason", value: (row) => row.reason, wraps: true },
              { title: "Created by", value: (row) => row.created_by },
              timeColumn("Ends", (row) => row.expires_at),
              { title: "Action", cell: (row) => <ActionButton action={unsilence(row)} /> },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
