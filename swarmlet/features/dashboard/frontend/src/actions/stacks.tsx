/** The actions on a whole stack, its variables and secrets, and its Git repository. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import { Command } from "../components/Command";
import type { Field } from "../components/Input";
import { Facts, Notice } from "../components/layout";
import { quote } from "../logic/format";
import { encodeBase64 } from "../logic/text";
import { pageUrl } from "../logic/urls";
import type { Action } from "./action";
import { PLAN } from "./Plan";

export const STACK_NAME: Field = {
  label: "Name",
  pattern: "[a-z0-9]([a-z0-9_\\-]*[a-z0-9])?",
  hint: "Lower-case letters, digits, - and _.",
};
const VARIABLE_NAME: Field = { label: "Name", pattern: "[A-Za-z_]\\w*", placeholder: "DATABASE_PASSWORD" };

export const onStack = (stack: string) => ({ target: stack, permission: "deploy", stack }) as const;
export const pathOf = (stack: string, rest = "") => `/v1/stacks/${encodeURIComponent(stack)}${rest}`;
const option = (name: string, value: string | number | undefined | null) =>
  value ? ` ${name} ${quote(`${value}`)}` : "";
const flag = (name: string, isSet: unknown) => (isSet ? ` ${name}` : "");

const CONTROLS = {
  Stop: "Stop all services, in the order of their dependencies. Their data is kept.",
  Start: "Start the services that are stopped.",
  Restart: "Replace the tasks of all services, following their update policies.",
};

export const controlStack = (stack: string, label: keyof typeof CONTROLS): Action => ({
  ...onStack(stack),
  label,
  description: CONTROLS[label],
  isDestructive: label !== "Start",
  build: () => ({
    method: "POST",
    path: pathOf(stack, `/${label.toLowerCase()}`),
    command: `swarmlet ${label.toLowerCase()} ${stack}`,
  }),
});

export const removeStack = ({ name, parent }: api.StackView): Action => ({
  ...onStack(name),
  label: "Remove",
  description: parent
    ? "Remove this clone and DELETE its volumes."
    : "Remove all services, with the stack's history and Compose source. Its volumes and their backups are kept.",
  isDestructive: true,
  fields: [{ label: `Type ${name} to confirm`, pattern: name }],
  preview: PLAN,
  build: () => ({ method: "DELETE", path: pathOf(name), command: `swarmlet rm ${name}` }),
  onDone: () => void (location.hash = pageUrl("stacks")),
});

export const cloneStack = (stack: string): Action => ({
  ...onStack(stack),
  permission: "exec",
  label: "Clone",
  description:
    "Start an isolated copy with the data of this moment. It has no outbound " +
    `network, published ports or schedules, and ${stack} does not change.`,
  fields: [
    { ...STACK_NAME, initial: `${stack}-copy` },
    {
      label: "Remove it and its data",
      options: [
        ["", "Never"],
        ["24", "After a day"],
        ["168", "After a week"],
      ],
    },
    {
      label: "Serve its routes as NAME.HOST",
      kind: "checkbox",
      hint: "Anybody who can reach that host name then sees the copied data.",
    },
  ],
  build: (name, hours, hasRoutes) => ({
    method: "POST",
    path: pathOf(stack, "/clones"),
    body: {
      name,
      ttl_s: Number(hours) * 3600 || null,
      has_routes: !!hasRoutes,
    } satisfies Partial<api.CloneRequest>,
    command:
      `swarmlet preview create ${stack} ${quote(name)}` +
      `${option("--ttl", hours && `${hours}h`)}${flag("--no-routes", !hasRoutes)}`,
  }),
  onDone: ({ name }: api.CloneView) => void (location.hash = pageUrl("stacks", name)),
});

const TAKES_EFFECT = "This takes effect with the next deploy. A stack that follows Git is deployed again at once.";

const changeVariables = (stack: string, body: Partial<api.VariablesChange>, command: string) =>
  ({ method: "PATCH", path: pathOf(stack, "/env"), body, command: `swarmlet env ${command}` }) as const;

export const addVariable = (stack: string): Action => ({
  ...onStack(stack),
  label: "Add variable",
  target: `to ${stack}`,
  description: `It is stored encrypted. ${TAKES_EFFECT}`,
  fields: [
    VARIABLE_NAME,
    { label: "Generate a random value", kind: "checkbox" },
    { label: "Value", kind: "textarea", isOptional: true, isShown: (_name, isRandom) => !isRandom },
  ],
  build: (name, isRandom, value) =>
    changeVariables(
      stack,
      { expected: { [name]: null }, ...(isRandom ? { generate: [name] } : { values: { [name]: value } }) },
      `set --stack ${stack}${flag("--generate", isRandom)} ${quote(name || "NAME")}`,
    ),
});

/** Edit or remove a variable, unless somebody else has changed it since the dialog opened. */
export function changeVariable(stack: string, name: string, label: "Edit" | "Remove"): Action {
  let before: string | null = null;
  const isEdit = label === "Edit";
  return {
    ...onStack(stack),
    label,
    confirmLabel: isEdit ? "Save" : label,
    target: name,
    description: `${TAKES_EFFECT}${isEdit ? "" : " The value cannot be recovered."}`,
    isDestructive: !isEdit,
    fields: isEdit ? [{ label: "Value", kind: "textarea", isOptional: true }] : [],
    async load() {
      const { items } = await request<{ items: api.VariableView[] }>("GET", pathOf(stack, "/env/values"));
      before = items.find((variable) => variable.name === name)?.value ?? null;
      return [before ?? ""];
    },
    build: (value) =>
      changeVariables(
        stack,
        { expected: { [name]: before }, values: { [name]: isEdit ? value : null } },
        `${isEdit ? "set" : "unset"} --stack ${stack} ${name}`,
      ),
  };
}

export const createSecret = (stack: string): Action => ({
  label: "Add secret",
  target: `for ${stack}`,
  description: "The Compose file can then declare it with 'external: true'. Its value is never shown here again.",
  permission: "operate",
  fields: [
    { label: "Name", pattern: "[A-Za-z0-9][\\w.\\-]*" },
    { label: "Value", kind: "textarea" },
  ],
  build: (name, value) => ({
    method: "POST",
    path: `/v1/secrets/${encodeURIComponent(name)}`,
    body: { value: encodeBase64(value), stacks: [stack] } satisfies api.SecretCreation,
    command: `swarmlet secret create ${quote(name || "NAME")} --stack ${stack}`,
  }),
});

export const rotateSecret = (stack: string, kind: api.SecretKind, name: string): Action => ({
  label: "Replace",
  target: name,
  description:
    "Store a new value, and replace the tasks of all services that mount it." +
    (name.includes(":") ? " Change its variable or file too, or a deploy that has it restores the old value." : ""),
  ...(name.startsWith(`${stack}:`) ? { permission: "deploy", stack } : { permission: "operate" }),
  isDestructive: true,
  fields: [{ label: "Value", kind: "textarea" }],
  build: (value) => ({
    method: "POST",
    path: `/v1/${kind}s/${encodeURIComponent(name)}/rotate`,
    body: { value: encodeBase64(value) } satisfies Partial<api.SecretRotation>,
    command: `swarmlet secret rotate ${kind === "config" ? "--config " : ""}${quote(name)}`,
  }),
});

export const follow = (stack: string): Action => ({
  ...onStack(stack),
  permission: "administer",
  label: "Follow a repository",
  confirmLabel: "Follow",
  target: `with ${stack}`,
  description: "Deploy the branch now, and after each push. Its Compose file replaces the stack's.",
  fields: [
    { label: "Repository", placeholder: "git@github.com:team/shop.git" },
    { label: "Branch", placeholder: "The default branch", isOptional: true },
    { label: "Directory", placeholder: "The top directory", isOptional: true },
    { label: "Access token", kind: "password", isOptional: true, hint: "For HTTPS, commit statuses and previews." },
    { label: "Rehearse each commit on a clone first", kind: "checkbox" },
    { label: "Preview each pull request", kind: "checkbox", hint: "With empty data, under the cluster's domain." },
    { label: "Build images on a node", kind: "checkbox", hint: "A build can become root there." },
  ],
  build: (url, branch, path, token, rehearses, previews, builds) => ({
    method: "PUT",
    path: pathOf(stack, "/git"),
    body: {
      token: token || null,
      // The cluster keeps an option that is null, so an empty field is sent as an empty value.
      options: {
        url,
        branch,
        path,
        rehearses: !!rehearses,
        previews: previews ? {} : false,
        builds: !!builds,
      },
    },
    command:
      `swarmlet git connect ${stack} ${quote(url || "URL")}${option("--branch", branch)}${option("--path", path)}` +
      `${flag("--token-stdin", token)}${flag("--rehearse", rehearses)}${flag("--previews", previews)}` +
      flag("--allow-builds", builds),
  }),
  onDone: (reply: api.FollowReply) => (
    <>
      {reply.host_keys.length > 0 && (
        <>
          <p>Add this deploy key to the repository, read-only:</p>
          <Command text={reply.deploy_key} isValue />
          <Notice text={["These keys of the server are now trusted. Compare them with its own:", ...reply.host_keys]} />
        </>
      )}
      <p>The cluster polls the repository. To deploy without delay, add a webhook:</p>
      <Facts
        facts={{
          URL: <code>{reply.webhook_url || `https://VOTER:8420${reply.webhook_path}`}</code>,
          Secret: <code>{reply.webhook_secret}</code>,
          "Commit statuses": reply.forge || "none, without an access token",
        }}
      />
    </>
  ),
});

const GIT_CONTROLS = {
  Pause: ["POST", "/git/pause", "Deploy no new commits until you resume."],
  Resume: ["POST", "/git/resume", "Deploy the branch's newest commit now, and then after each push."],
  Unfollow: ["DELETE", "/git", "Stop deploying from the repository. The stack keeps running, and can be edited here."],
} as const;

export function controlGit(stack: string, label: keyof typeof GIT_CONTROLS): Action {
  const [method, rest, description] = GIT_CONTROLS[label];
  const command = `swarmlet git ${label === "Unfollow" ? "disconnect" : label.toLowerCase()} ${stack}`;
  return { ...onStack(stack), label, description, build: () => ({ method, path: pathOf(stack, rest), command }) };
}

export const approve = (stack: string, commit: string): Action => ({
  ...onStack(stack),
  permission: "administer",
  label: "Approve",
  target: commit.slice(0, 8),
  description: "Let this commit run, with the stack's variables and secrets. Read its changes first.",
  isDestructive: true,
  build: () => ({
    method: "POST",
    path: pathOf(stack, "/git/approvals"),
    body: { commit } satisfies api.ForkApprovalRequest,
    command: `swarmlet git approve ${stack} ${commit}`,
  }),
});
