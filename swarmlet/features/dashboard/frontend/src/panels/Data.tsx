/** How a stack's data is protected, and its backups. The timeline restores them. */
import type { ComponentChildren as Children } from "preact";
import { BackUpButton, RestoreLink } from "../actions/backups";
import { RefreshButton } from "../actions/environments";
import type { BackupSetView, StackBackupsView, VolumeView } from "../api/schema";
import { Card, Loaded, Notice } from "../components/layout";
import { badgeColumn, linkColumn, Table } from "../components/Table";
import { Badge, Time } from "../components/values";
import { judgeSet } from "../logic/backups";
import { formatBytes, formatDate } from "../logic/format";
import { describeReplicas, volumeHealth } from "../logic/health";
import { useApi } from "../state/resource";

const belongsTo = (stack: string) => (volume: VolumeView) =>
  volume.stack === stack || volume.used_by.some((service) => service.startsWith(`${stack}.`));

/** Say what keeps a stack's backups from protecting all its data. */
function listGaps(view?: StackBackupsView): string[] {
  if (!view) return [];
  return [
    view.volumes.length && !view.schedule ? "This stack is not backed up on a schedule." : "",
    view.uncovered.length ? `Its backups do not include ${view.uncovered.join(", ")}.` : "",
  ];
}

/** List the problems of volumes. One that they all have, such as a failed backup of their stack, needs no name. */
function listProblems(volumes: VolumeView[]): string[] {
  const isShared = (text: string) => volumes.every(({ problems }) => problems.includes(text));
  return volumes.flatMap(({ name, problems }) =>
    problems.map((text) => (isShared(text) || text.includes(name) ? text : `${name}: ${text}`)),
  );
}

export function Protection({ stack, actions }: { stack: string; actions?: Children }) {
  const backups = useApi("/v1/stack-backups");
  const views = backups.data?.items ?? [];
  const backupState = (volume: VolumeView) => {
    if (!backups.data || backups.error) return "unknown";
    const state = views.find((view) => view.volumes.includes(volume.name))?.state ?? "none";
    if (state !== "none") return state;
    return volume.last_backup ? "not scheduled" : "no backup";
  };
  return (
    <Card title="Data protection" actions={actions}>
      <Loaded from={useApi("/v1/volumes")}>
        {({ items }) => {
          const volumes = items.filter(belongsTo(stack));
          const view = views.find((view) => view.stack === stack);
          return (
            <>
              <Table<VolumeView>
                rows={volumes}
                empty="This stack has no volumes. Whatever its containers write is lost when they are replaced."
                columns={[
                  linkColumn("Volume", "volumes", (volume) => volume.name),
                  badgeColumn("State", volumeHealth),
                  {
                    title: "Size",
                    value: (volume) => volume.used_bytes,
                    cell: (volume) => formatBytes(volume.used_bytes),
                  },
                  {
                    title: "Backup",
                    value: backupState,
                    cell: (volume) => (
                      <span class="row">
                        <Badge state={backupState(volume)} />
                        {volume.last_backup && <Time at={volume.last_backup.created_at} />}
                      </span>
                    ),
                  },
                  {
                    title: "Replicas",
                    value: (volume) => describeReplicas(volume) || `none: only on ${volume.node || "one node"}`,
                  },
                  {
                    title: "Points in time",
                    cell: ({ points_in_time: times }) =>
                      times.length ? `${times.length}, since ${formatDate(Math.min(...times))}` : "none",
                  },
                ]}
              />
              <Notice text={[...listProblems(volumes), ...listGaps(view)]} />
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

export const Data = ({ stack }: { stack: string }) => (
  <>
    <Protection stack={stack} actions={<RefreshButton stack={stack} />} />
    <Backups stack={stack} />
  </>
);

function Backups({ stack }: { stack: string }) {
  const resource = useApi("/v1/stack-backups");
  const view = resource.data?.items.find((item) => item.stack === stack);
  return (
    <Card
      title="Backups"
      actions={
        <>
          <BackUpButton view={view} />
          <RestoreLink stack={stack} />
        </>
      }
    >
      <Notice tone="bad" isState text={view?.progress && `The work on its backups is held up: ${view.progress}.`} />
      <Loaded from={resource}>
        {() => (
          <Table<BackupSetView>
            rows={(view?.sets ?? []).filter((set) => !set.is_standalone).reverse()}
            empty="There are no backups."
            columns={[
              { title: "Taken", value: (set) => set.taken_at, cell: (set) => formatDate(set.taken_at) },
              {
                title: "Volumes",
                value: (set) =>
                  Object.keys(set.backups).join(", ") + (set.is_one_instant ? "" : " (not from one instant)"),
                wraps: true,
              },
              { title: "Size", value: (set) => set.size_bytes, cell: (set) => formatBytes(set.size_bytes) },
              badgeColumn("Test restore", judgeSet),
              { title: "Repository", value: (set) => set.repository },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
