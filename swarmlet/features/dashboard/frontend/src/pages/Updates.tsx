/** The updates of images that are held, available and done: of the whole cluster, or as a stack's tab. */
import { ActionButton } from "../actions/ActionDialog";
import { applyUpdate, checkUpdates } from "../actions/updates";
import type { UpdateView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Loaded, Page } from "../components/layout";
import { Table, timeColumn, type Column } from "../components/Table";
import { Badge } from "../components/values";
import { deploymentUrl } from "../logic/deployments";
import { shortenImage } from "../logic/format";
import { describeFixes, describeVersions, isOffered, sortUpdates } from "../logic/updates";
import { pageUrl } from "../logic/urls";
import { useApi } from "../state/resource";

export const UpdatesPage = () => (
  <Page title="Updates" actions={<Search label="Filter" />}>
    <Card>
      <UpdateTable />
    </Card>
  </Page>
);

export const StackUpdates = ({ stack }: { stack: string }) => (
  <Card title="Updates" actions={<ActionButton action={checkUpdates(stack)} />}>
    <UpdateTable stack={stack} />
  </Card>
);

const STACK_COLUMN: Column<UpdateView> = {
  title: "Stack",
  value: (update) => update.stack,
  cell: ({ stack }) => <a href={pageUrl("stacks", stack, "updates")}>{stack}</a>,
};

const COLUMNS: Column<UpdateView>[] = [
  { title: "Services", value: (update) => update.services.join(", ") || null },
  {
    title: "Version",
    value: (update) => `${update.repository} ${describeVersions(update)}`,
    wraps: true,
    cell: (update) => (
      <>
        {describeVersions(update)}
        <small>{shortenImage(update.repository)}</small>
      </>
    ),
  },
  { title: "Kind", value: (update) => update.kind },
  timeColumn("Built", (update) => update.built_at),
  {
    title: "Fixes",
    value: (update) => update.fixes?.join(" "),
    wraps: true,
    cell: (update) => <span title={update.fixes?.join(", ")}>{describeFixes(update)}</span>,
  },
  {
    title: "Status",
    value: (update) => update.status,
    cell: ({ stack, status, deployment }) => (
      <>
        <Badge state={status} />
        {deployment > 0 && (
          <small>
            <a href={deploymentUrl({ stack, number: deployment })}>Deployment {deployment}</a>
          </small>
        )}
      </>
    ),
  },
  { title: "Remark", value: (update) => update.remark, wraps: true },
];

function UpdateTable({ stack }: { stack?: string }) {
  function renderAction(update: UpdateView) {
    // A stack's tab has this button above its table.
    if (update.status === "unknown" && !stack) return <ActionButton action={checkUpdates(update.stack)} />;
    if (update.status === "held")
      return (
        <a class="button" href={deploymentUrl({ stack: update.stack, number: update.deployment })}>
          Review
        </a>
      );
    return isOffered(update) && <ActionButton action={applyUpdate(update)} />;
  }
  return (
    <Loaded from={useApi("/v1/updates", { stack })}>
      {({ items }) => (
        <Table<UpdateView>
          rows={sortUpdates(items)}
          empty="No newer image is known. Only the tags of upstream registries are checked."
          command={`swarmlet update ${stack ?? "--all-stacks"}`}
          columns={[...(stack ? [] : [STACK_COLUMN]), ...COLUMNS, { title: "Actions", cell: renderAction }]}
        />
      )}
    </Loaded>
  );
}
