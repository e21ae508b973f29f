/** How a stack's data is protected, and its backups. The timeline restores them. */
import { ActionButton } from "../actions/ActionDialog";
import { backUp } from "../actions/catalog";
import type { VolumeView } from "../api/schema";
import { Card, Loaded, Notice } from "../components/layout";
import { badgeColumn, linkColumn, Table } from "../components/Table";
import { Badge, Time } from "../components/values";
import { groupBackups, type BackupSet } from "../logic/backups";
import { formatBytes, formatDate } from "../logic/format";
import { describeReplicas, volumeHealth } from "../logic/health";
import { pageUrl } from "../logic/urls";
import { useApi } from "../state/resource";

const belongsTo = (stack: string) => (volume: VolumeView) =>
  volume.stack === stack || volume.used_by.some((service) => service.startsWith(`${stack}.`));

export function Protection({ stack, hasActions }: { stack: string; hasActions?: boolean }) {
  const backups = useApi("/v1/volume-backups");
  const backupsOf = ({ name }: VolumeView) => backups.data?.items.find(({ volume }) => volume === name);
  const backupState = (volume: VolumeView) => {
    const state = backups.data && !backups.error ? (backupsOf(volume)?.state ?? "none") : "unknown";
    return state === "none" ? "no backup" : state;
  };
  return (
    <Card title="Data protection">
      <Loaded from={useApi("/v1/volumes")}>
        {({ items }) => {
          const volumes = items.filter(belongsTo(stack));
          const problems = volumes.flatMap((volume) =>
            [...volume.problems, backupsOf(volume)?.problem].map((problem) => problem && `${volume.name}: ${problem}`),
          );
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
                  ...(hasActions
                    ? [{ title: "Actions", cell: (volume: VolumeView) => <ActionButton action={backUp(volume)} /> }]
                    : []),
                ]}
              />
              <Notice text={problems} />
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

export const Data = ({ stack }: { stack: string }) => (
  <>
    <Protection stack={stack} hasActions />
    <Backups stack={stack} />
  </>
);

function Backups({ stack }: { stack: string }) {
  return (
    <Card
      title="Backups"
      actions={
        <a class="button" href={pageUrl("stacks", stack, "deployments")}>
          Restore…
        </a>
      }
    >
      <Loaded from={useApi("/v1/volume-backups")}>
        {({ items }) => (
          <Table<BackupSet>
            rows={groupBackups(items.filter((view) => view.stack === stack))}
            empty={
              <>
                There are no backups. For a daily one, write <code>{"x-swarmlet: {backup: {}}"}</code> under each
                volume.
              </>
            }
            columns={[
              { title: "Taken", value: (set) => set.at, cell: (set) => formatDate(set.at) },
              { title: "Volumes", value: (set) => set.volumes.join(", "), wraps: true },
              { title: "Size", value: (set) => set.sizeBytes, cell: (set) => formatBytes(set.sizeBytes) },
              badgeColumn("Test restore", (set) => set.test),
              { title: "Repository", value: (set) => set.repository },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
