/** The actions on backups: backing up a stack, and setting the place that holds the backups. */
import { useEffect, useState } from "preact/hooks";
import { request } from "../api/http";
import type * as api from "../api/schema";
import { Command } from "../components/Command";
import { Loaded, Notice } from "../components/layout";
import { DEFAULT_REPOSITORY, listDestinationKinds } from "../logic/backups";
import { formatFlag, quote } from "../logic/format";
import { pageUrl } from "../logic/urls";
import { can, status } from "../state/cluster";
import { useApi, type Resource } from "../state/resource";
import type { Action } from "./action";
import { ActionButton, DisabledButton } from "./ActionDialog";

const repositoryPath = (name: string) => `/v1/backup-repositories/${encodeURIComponent(name)}`;
const isKind =
  (...kinds: string[]) =>
  (kind: string) =>
    kinds.includes(kind);

/** Back up a stack, or else one of its volumes that no service mounts. */
const backUp = (stack: string, volume = ""): Action => ({
  label: "Back up",
  target: volume || stack,
  description: volume
    ? "Back up this volume now."
    : "Back up all volumes of this stack now. Its services may be frozen briefly.",
  permission: "deploy",
  stack,
  build: () => ({
    method: "POST",
    path: `/v1/stack-backups/${encodeURIComponent(stack)}`,
    body: { volume } satisfies Partial<api.BackupRunRequest>,
    command: volume ? `swarmlet backup --volume ${quote(volume)}` : `swarmlet backup run ${quote(stack)}`,
  }),
});

const setDestination = (): Action => ({
  label: "Set a backup destination",
  confirmLabel: "Set the destination",
  target: "",
  description:
    "Once a destination is set, every stack with data and the cluster state are backed up there at once, " +
    "and then hourly. Its credentials are tried first, and stored encrypted.",
  permission: "administer",
  fields: [
    { label: "Kind", initial: "s3", options: listDestinationKinds(status.value.data?.nodes_total ?? 1) },
    {
      label: "Bucket",
      path: "access.url",
      placeholder: "s3:HOST/BUCKET/PATH",
      pattern: "s3:.+",
      isShown: isKind("s3"),
    },
    { label: "Access key", path: "access.access_key", isShown: isKind("s3") },
    { label: "Secret key", path: "access.secret_key", kind: "password", isShown: isKind("s3") },
    { label: "Region", path: "access.region", isOptional: true, isShown: isKind("s3") },
    {
      label: "Server",
      path: "access.url",
      placeholder: "sftp://USER@HOST//PATH",
      pattern: "sftp://.+",
      isShown: isKind("sftp"),
    },
    {
      label: "Private key",
      path: "access.ssh_key",
      kind: "textarea",
      hint: "Without a passphrase.",
      isShown: isKind("sftp"),
    },
    {
      label: "Host key",
      path: "access.known_hosts",
      kind: "textarea",
      hint: "As ssh-keyscan prints it.",
      isShown: isKind("sftp"),
    },
    {
      label: "Path",
      path: "access.url",
      placeholder: "/mnt/backups",
      pattern: "/.+",
      hint: "It must exist on each node that has volumes.",
      isShown: isKind("directory"),
    },
    {
      label: "Private CA",
      path: "access.ca",
      kind: "textarea",
      isOptional: true,
      isRemedy: true,
      isShown: isKind("s3"),
    },
    {
      label: "Password of the repository",
      path: "access.password",
      kind: "password",
      isOptional: true,
      isRemedy: true,
    },
  ],
  build(kind, bucket, access_key, secret_key, region, server, key, known_hosts, path, ca, password) {
    const accessByKind: Record<string, Partial<api.RepositoryAccess> & { url: string }> = {
      s3: { url: bucket, access_key, secret_key, region, ca },
      sftp: { url: server, ssh_key: `${key.trim()}\n`, known_hosts }, // OpenSSH needs the final line break
      directory: { url: path },
      nodes: { url: "nodes" },
    };
    const access = accessByKind[kind]!;
    const url = access.url.replace(/\/+$/, "");
    const options =
      formatFlag("--ssh-key FILE --known-hosts FILE", kind === "sftp") +
      formatFlag("--ca-file FILE", access.ca) +
      formatFlag("--password-file FILE", password);
    return {
      method: "PUT",
      path: repositoryPath(DEFAULT_REPOSITORY),
      body: { access: { ...access, url, password } },
      command: `swarmlet backup repository set ${DEFAULT_REPOSITORY} ${quote(url || "URL")}${options}`,
    };
  },
  onDone: () => <NewPassword />,
});

export const showPassword = (name: string): Action => ({
  label: "Show the password",
  target: `of ${name}`,
  description: "It opens all backups in this repository, and the cluster's secrets in them.",
  permission: "administer",
  build: () => ({
    method: "POST",
    path: `${repositoryPath(name)}/password`,
    command: `swarmlet backup repository password ${quote(name)}`,
  }),
  onDone: ({ password }: api.PasswordView) => <Password text={password} />,
});

const Password = ({ text }: { text: string }) => (
  <>
    <Notice text="Keep this password outside the cluster. If the cluster is lost, the backups are useless without it." />
    <Command text={text} isValue />
  </>
);

function NewPassword() {
  const [reply, setReply] = useState<Resource<api.PasswordView>>({});
  useEffect(() => {
    request<api.PasswordView>("POST", `${repositoryPath(DEFAULT_REPOSITORY)}/password`, {}).then(
      (data) => setReply({ data }),
      (error: Error) => setReply({ error: `The destination is set, but its password was not read: ${error.message}` }),
    );
  }, []);
  return <Loaded from={reply}>{({ password }) => <Password text={password} />}</Loaded>;
}

/** Return the default repository: null if the cluster lacks it, and undefined unless the user may set it. */
function useDefaultRepository(): api.RepositoryView | null | undefined {
  const { data } = useApi(can("administer") && "/v1/backup-repositories");
  return data && (data.items.find(({ name }) => name === DEFAULT_REPOSITORY) ?? null);
}

/** The button that sets the destination, while nobody has chosen one. */
export function DestinationButton() {
  const repository = useDefaultRepository();
  return repository === null || repository?.is_automatic ? <ActionButton action={setDestination()} /> : null;
}

/** The button that backs up a stack, or one unmounted volume. It asks for a destination first if that is needed. */
export function BackUpButton({ view, volume }: { view?: api.StackBackupsView; volume?: string }) {
  const isMissing = useDefaultRepository() === null;
  if (!view || (!volume && !view.volumes.length)) return null;
  if (isMissing && view.repository === DEFAULT_REPOSITORY)
    return <ActionButton action={{ ...setDestination(), label: "Back up", title: "Set a backup destination" }} />;
  return <ActionButton action={{ ...backUp(view.stack, volume), obstacle: view.obstacle }} />;
}

/** The link to the timeline, which restores a stack's data. */
export function RestoreLink({ stack }: { stack: string }) {
  const { data, status } = useApi(can("deploy", stack) && "/v1/stacks/{stack}/timeline", { stack });
  if (!data && !status) return null;
  if (data?.items.every((point) => point.unavailable)) {
    const reason = data.items[0]?.unavailable ?? "There is no snapshot or backup to restore yet.";
    return <DisabledButton label="Restore…" reason={reason} />;
  }
  return (
    <a class="button" href={pageUrl("stacks", stack, "deployments")}>
      Restore…
    </a>
  );
}
