/** The actions between two stacks, such as staging and production: code goes one way, and data the other. */
import type * as api from "../api/schema";
import type { Field, Option } from "../components/Input";
import { Notice } from "../components/layout";
import { deploymentUrl } from "../logic/deployments";
import { formatFlag, quote } from "../logic/format";
import { isTemporary } from "../logic/health";
import { splitWords } from "../logic/text";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";
import type { Action, Preview } from "./action";
import { ActionButton } from "./ActionDialog";
import { MISSING_FILES, showDeployment } from "./deployments";
import { fetchDryRun } from "./Losses";
import { PLAN } from "./Plan";
import { onStack, pathOf } from "./stacks";
import { WaitingDeployments } from "./WaitingDeployments";

/** Return the other stacks in which the user has these permissions. */
function useSources(stack: string, ...permissions: api.Permission[]): string[] {
  const stacks = useApi("/v1/stacks").data?.items ?? [];
  const names = stacks.filter((other) => other.name !== stack && !isTemporary(other)).map(({ name }) => name);
  return names.filter((name) => permissions.every((permission) => can(permission, name)));
}

/** Nothing is chosen at first, since a stack that merely comes first in the list is seldom the right one. */
const chooseSource = (sources: string[]): Field => ({
  label: "From the stack",
  path: "source",
  options: [["", "Choose…"], ...sources.map((name): Option => [name, name])],
});

const promote = (stack: string, exists: boolean, sources: string[]): Action => ({
  ...onStack(stack),
  label: "Deploy from a stack",
  title: `Promote a release to ${stack}`,
  confirmLabel: "Promote",
  description:
    `Deploy the files and the very images of another stack's last healthy deployment. ` +
    `${stack} uses its own variables, secrets and data.`,
  fields: [
    chooseSource(sources),
    {
      label: "Rehearse it first",
      kind: "checkbox",
      hint: `On a copy of ${stack} with its data. If that finds a risk, the deployment is held.`,
      isShown: () => exists && can("exec", stack),
    },
  ],
  isComplete: (source) => !!source,
  preview: PLAN,
  build: (source, rehearses) => ({
    method: "POST",
    path: pathOf(stack, "/promotions"),
    body: { source, rehearsal: rehearses ? "first" : null } satisfies Partial<api.PromotionRequest>,
    command: `swarmlet deploy ${stack} --from ${source || "STACK"}${formatFlag("--rehearse", rehearses)}`,
  }),
  onDone(reply: api.DeployReply) {
    if (!reply.status) throw new Error(MISSING_FILES);
    showDeployment(stack, reply);
  },
});

export function PromoteButton({ stack, exists }: { stack: string; exists: boolean }) {
  const sources = useSources(stack, "deploy");
  return sources.length ? <ActionButton action={promote(stack, exists, sources)} /> : null;
}

const REFRESH: Preview<api.RefreshReply> = {
  fetch: fetchDryRun,
  isSame: (a, b) => a.number === b.number && a.to === b.to,
  isFutile: (reply) => reply.is_repeat,
  show: ({ summary, notes }) => (
    <>
      <p>{summary}</p>
      <Notice text={notes} />
    </>
  ),
};

const refresh = (stack: string, sources: string[]): Action => ({
  ...onStack(stack),
  label: "Refresh from a stack",
  title: `Replace the data of ${stack}`,
  confirmLabel: "Replace the data",
  description:
    `Copy another stack's present data, such as production's, remove the personal data from the copy, ` +
    `and give it to ${stack}. The other stack does not change.`,
  details: <WaitingDeployments stack={stack} />,
  isDestructive: true,
  listsLosses: true,
  fields: [
    chooseSource(sources),
    {
      label: "Sanitizer",
      path: "sanitizer",
      placeholder: "web ./remove-personal-data.sh",
      hint: "A service of the other stack, then a command. If nothing is personal, use the command true.",
    },
    // Mistaking the direction would replace production's data.
    { label: `Type ${stack} to confirm`, pattern: stack },
  ],
  isComplete: (source, sanitizer) => !!source && (splitWords(sanitizer)?.length ?? 0) > 1,
  validate: (_source, sanitizer) => !splitWords(sanitizer) && "A quote in the sanitizer is not closed.",
  preview: REFRESH,
  build: (source, sanitizer) => ({
    method: "POST",
    path: pathOf(stack, "/refresh"),
    body: { source, sanitizer: splitWords(sanitizer) ?? [] } satisfies Partial<api.RefreshRequest>,
    command: `swarmlet restore ${source || "STACK"} --into ${stack} --sanitize ${quote(sanitizer || "SERVICE COMMAND")}`,
  }),
  onDone: (reply: api.RefreshReply) => void (location.hash = deploymentUrl(reply)),
});

export function RefreshButton({ stack }: { stack: string }) {
  const sources = useSources(stack, "deploy", "exec");
  return sources.length ? <ActionButton action={refresh(stack, sources)} /> : null;
}
