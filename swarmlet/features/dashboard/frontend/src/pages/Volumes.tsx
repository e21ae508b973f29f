/** The list of volumes, and one volume with its copies, backups and snapshots. */
import { ActionButton } from "../actions/ActionDialog";
import { BackUpButton, DestinationButton, RestoreLink, showPassword } from "../actions/backups";
import type { BackupView, RepositoryView, VolumeCopyView, VolumeSnapshotView, VolumeView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Facts, Loaded, Notice, Page } from "../components/layout";
import { badgeColumn, linkColumn, Table, timeColumn } from "../components/Table";
import { Badge, Link, Links, Time } from "../components/values";
import { formatBytes, formatCount, formatDuration, quote, UNKNOWN } from "../logic/format";
import { describeReplicas, lagOf, volumeHealth } from "../logic/health";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";

const lastBackup = ({ last_backup }: VolumeView) => (last_backup ? <Time at={last_backup.created_at} /> : "never");

export function VolumesPage() {
  return (
    <Page title="Volumes" actions={<Search label="Filter" />}>
      <Card>
        <Loaded from={useApi("/v1/volumes")}>
          {({ items }) => (
            <Table<VolumeView>
              rows={items}
              empty="There are no volumes. Deploying a Compose file creates the volumes that it names."
              columns={[
                linkColumn("Volume", "volumes", (volume) => volume.name),
                badgeColumn("State", volumeHealth),
                { title: "Class", value: (volume) => volume.volume_class },
                linkColumn("Node", "nodes", (volume) => volume.node),
                {
                  title: "Size",
                  value: (volume) => volume.used_bytes,
                  cell: (volume) => formatBytes(volume.used_bytes),
                },
                { title: "Replica lag", value: (volume) => describeReplicas(volume) || UNKNOWN },
                { title: "Last backup", value: (volume) => volume.last_backup?.created_at, cell: lastBackup },
                {
                  title: "Used by",
                  value: (volume) => volume.used_by.join(),
                  cell: (volume) => <Links to="services" ids={volume.used_by} />,
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
      {can("read") && <Repositories />}
    </Page>
  );
}

function Repositories() {
  return (
    <Card title="Backup repositories" actions={<DestinationButton />}>
      <Loaded from={useApi("/v1/backup-repositories")}>
        {({ items }) => (
          <Table<RepositoryView>
            rows={items}
            empty="Nothing is backed up, because there is no destination."
            columns={[
              { title: "Repository", value: ({ name, is_read_only }) => name + (is_read_only ? " (read-only)" : "") },
              {
                title: "Location",
                value: ({ url, is_automatic }) => url + (is_automatic ? " (automatic)" : ""),
                wraps: true,
              },
              {
                title: "Cluster state saved",
                cell: ({ state_saved_at: at, state_error }) => state_error || (at ? <Time at={at} /> : "never"),
                wraps: true,
              },
              { title: "Actions", cell: ({ name }) => <ActionButton action={showPassword(name)} /> },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function VolumePage({ id }: { id: string }) {
  const resource = useApi("/v1/volumes/{volume}", { volume: id });
  const { data } = resource;
  const backups = useApi("/v1/stack-backups").data?.items.find(({ stack }) => stack === data?.stack);
  // A mounted volume is backed up only with its stack.
  const isUnmounted = data?.used_by.length === 0;
  const isManaged = ["local", "btrfs"].includes(data?.volume_class ?? "");
  const canBackUp = (isUnmounted && isManaged) || backups?.volumes.includes(id);
  return (
    <Page
      title={id}
      parent={<a href="#/volumes">Volumes</a>}
      state={data && volumeHealth(data)}
      actions={canBackUp && <BackUpButton view={backups} volume={isUnmounted ? id : undefined} />}
    >
      <Loaded from={resource}>
        {(volume) => (
          <>
            <Notice text={[...volume.problems, volume.operation?.error]} />
            {volume.operation?.is_finished === false && (
              <Notice tone="busy" text={`${volume.operation.kind}: ${volume.operation.progress}`} />
            )}
            <Card>
              <Facts
                facts={{
                  Class: volume.volume_class,
                  Node: <Link to="nodes" id={volume.node} />,
                  Size: formatBytes(volume.used_bytes),
                  "Used by": <Links to="services" ids={volume.used_by} />,
                  "Last backup": lastBackup(volume),
                  Created: <Time at={volume.created_at} />,
                  "Writes lost in a failover": !!volume.last_loss && (
                    <>
                      up to {formatDuration(volume.last_loss.until - volume.last_loss.since)},{" "}
                      <Time at={volume.last_loss.until} />
                      {volume.last_loss.spares_confirmed_writes && ", but none that the ingress had acknowledged"}
                    </>
                  ),
                }}
              />
            </Card>
            <Card title="Copies">
              <Table<VolumeCopyView>
                rows={volume.copies}
                empty="No node reports a copy."
                columns={[
                  linkColumn("Node", "nodes", (copy) => copy.node),
                  badgeColumn("Role", (copy) => copy.role),
                  { title: "Lag", value: (copy) => (copy.role === "replica" ? lagOf(copy) : null) },
                  {
                    title: "In sync",
                    value: ({ is_in_sync }) => (is_in_sync === null ? null : is_in_sync ? "yes" : "no"),
                  },
                  { title: "Size", cell: (copy) => formatBytes(copy.used_bytes) },
                  {
                    title: "Free space",
                    cell: ({ free_bytes, free_inodes }) =>
                      formatBytes(free_bytes) + (free_inodes === null ? "" : `, ${formatCount(free_inodes, "inode")}`),
                  },
                  {
                    title: "Problem",
                    value: (copy) => (copy.is_available ? copy.error : "The node does not respond."),
                    wraps: true,
                  },
                ]}
              />
            </Card>
            <Backups volume={id} />
            <Card title="Snapshots">
              <Table<VolumeSnapshotView>
                rows={volume.snapshots}
                empty="There are no snapshots."
                command={`swarmlet volume snapshot ${quote(id)}`}
                columns={[
                  { title: "Snapshot", value: (snapshot) => snapshot.name },
                  linkColumn("Node", "nodes", (snapshot) => snapshot.node),
                  timeColumn("Taken", (snapshot) => snapshot.created_at),
                ]}
              />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Backups({ volume }: { volume: string }) {
  const resource = useApi("/v1/volume-backups");
  const view = resource.data?.items.find((item) => item.volume === volume);
  return (
    <Card
      title="Backups"
      actions={
        view && (
          <>
            <code>{view.schedule}</code>
            <Badge state={view.state} />
            {view.stack && <RestoreLink stack={view.stack} />}
          </>
        )
      }
    >
      <Notice text={view?.uncovered.length ? `Its backups do not include ${view.uncovered.join(", ")}.` : ""} />
      <Loaded from={resource}>
        {() => (
          <Table<BackupView>
            rows={[...(view?.backups ?? [])].reverse()}
            empty="This volume has no backups."
            columns={[
              {
                title: "Backup",
                value: ({ id, set_id }) => set_id + (view?.unrelated.includes(id) ? " (of a removed volume)" : ""),
              },
              timeColumn("Taken", (backup) => backup.created_at),
              { title: "Size", cell: (backup) => formatBytes(backup.size_bytes) },
              { title: "Method", value: (backup) => backup.method },
              {
                title: "Repository",
                value: ({ id, repository, nodes }) =>
                  (view?.missing.includes(id) ? "missing from " : "") +
                  (nodes.length > 0 ? `${repository} on ${nodes.join(", ")}` : repository),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
