/** The actions on a whole stack, its variables and its secrets. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import type { Field } from "../components/Input";
import { Notice } from "../components/layout";
import { formatFlag, formatOption, quote } from "../logic/format";
import { encodeBase64 } from "../logic/text";
import { pageUrl } from "../logic/urls";
import { describeWhitespace, dropFinalBreaks } from "../logic/values";
import { can } from "../state/cluster";
import { drafts, isEdited, setDraft } from "../state/drafts";
import type { Action } from "./action";
import { KeptVariables } from "./KeptVariables";
import { PLAN } from "./Plan";

export const STACK_NAME: Field = {
  label: "Name",
  path: "name",
  pattern: "[a-z0-9]([a-z0-9_\\-]*[a-z0-9])?",
  hint: "Lower-case letters, digits, - and _.",
};
const VARIABLE_NAME: Field = { label: "Name", pattern: "[A-Za-z_]\\w*", placeholder: "DATABASE_PASSWORD" };
const VALUE: Field = { label: "Value", kind: "textarea", describe: describeWhitespace };

export const onStack = (stack: string) => ({ target: stack, permission: "deploy", stack }) as const;
export const pathOf = (stack: string, rest = "") => `/v1/stacks/${encodeURIComponent(stack)}${rest}`;

/** Return why the user cannot create a stack of this name, if so. */
export const checkMayDeploy = (name: string) =>
  name !== "" && !can("deploy", name) && `Your role does not allow a stack named ${name}.`;

const CONTROLS = {
  Stop: "Stop all services, in the order of their dependencies. Their data is kept.",
  Start: "Start the services that are stopped.",
  Restart: "Stop all services, and start them again. They are down in between.",
};

export const controlStack = (stack: string, label: keyof typeof CONTROLS): Action => ({
  ...onStack(stack),
  label,
  description: CONTROLS[label],
  details: label !== "Stop" && <KeptVariables stack={stack} />,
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
  description: parent ? "Remove this preview with its volumes." : "Remove all services. Volumes and backups are kept.",
  details: isEdited(drafts.value[name]) && <Notice text="Your edit of its Compose source is discarded too." />,
  isDestructive: true,
  fields: [{ label: `Type ${name} to confirm`, pattern: name }],
  preview: PLAN,
  build: () => ({ method: "DELETE", path: pathOf(name), command: `swarmlet rm ${name}` }),
  onDone() {
    setDraft(name);
    location.hash = pageUrl("stacks");
  },
});

export const createPreview = (stack: string, clone?: api.CloneView): Action => ({
  ...onStack(stack),
  permission: "exec",
  label: "Preview",
  title: `Create a preview of ${stack}`,
  confirmLabel: "Create",
  obstacle: !!clone && clone.step !== "created" && `${stack} is itself an incomplete copy.`,
  description:
    "Start an isolated copy with the data of this moment. It has no outbound " +
    `network, published ports or schedules, and ${stack} does not change.`,
  fields: [
    { ...STACK_NAME, initial: `${stack}-preview` },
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
  validate: checkMayDeploy,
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
      `${formatOption("--ttl", hours && `${hours}h`)}${formatFlag("--no-routes", !hasRoutes)}`,
  }),
  onDone: ({ name }: api.CloneView) => void (location.hash = pageUrl("stacks", name)),
});

const TAKES_EFFECT =
  "This takes effect with the next deploy. A stack that is connected to Git is deployed again at once.";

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
    { ...VALUE, isOptional: true, isShown: (_name, isRandom) => !isRandom },
  ],
  build: (name, isRandom, value) =>
    changeVariables(
      stack,
      {
        expected: { [name]: null },
        ...(isRandom ? { generate: [name] } : { values: { [name]: dropFinalBreaks(value) } }),
      },
      `set --stack ${stack}${formatFlag("--generate", isRandom)} ${quote(name || "NAME")}`,
    ),
});

/** Store a whole env file. The agent parses it, with the parser that a deploy uses. */
export const pasteVariables = (stack: string, hasVariables: boolean): Action => ({
  ...onStack(stack),
  label: "Paste .env",
  title: `Paste variables into ${stack}`,
  confirmLabel: "Store",
  description: `All of them are stored encrypted, or none if a line has an error. ${TAKES_EFFECT}`,
  fields: [
    { label: "Contents of the file", path: "env_file", kind: "textarea", rows: 12, placeholder: "NAME=value" },
    {
      label: "Replace stored values that differ",
      path: "env_file_replaces",
      kind: "checkbox",
      hint: "The old values cannot be recovered, and a database may still expect its old password.",
      isShown: () => hasVariables,
    },
  ],
  build: (text, replaces) =>
    changeVariables(stack, { env_file: text, env_file_replaces: !!replaces }, `set --stack ${stack} --file .env`),
  onDone: ({ changed }: api.VariablesReply) => (
    <p>{changed.length ? `Stored ${changed.join(", ")}.` : "Nothing has changed: the file has no new value."}</p>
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
    listsLosses: !isEdit,
    fields: isEdit ? [{ ...VALUE, isOptional: true }] : [],
    async load() {
      const { items } = await request<{ items: api.VariableView[] }>("GET", pathOf(stack, "/env/values"));
      before = items.find((variable) => variable.name === name)?.value ?? null;
      return [before ?? ""];
    },
    build: (value) =>
      changeVariables(
        stack,
        { expected: { [name]: before }, values: { [name]: isEdit ? dropFinalBreaks(value) : null } },
        `${isEdit ? "set" : "unset"} --stack ${stack} ${name}`,
      ),
  };
}

export const createSecret = (stack: string): Action => ({
  label: "Add secret",
  target: `for ${stack}`,
  description: "The Compose file can then declare it with 'external: true'. Its value is never shown here again.",
  permission: "operate",
  fields: [{ label: "Name", pattern: "[A-Za-z0-9][\\w.\\-]*" }, VALUE],
  build: (name, value) => ({
    method: "POST",
    path: `/v1/secrets/${encodeURIComponent(name)}`,
    body: { value: encodeBase64(dropFinalBreaks(value)), stacks: [stack] } satisfies Partial<api.SecretCreation>,
    command: `swarmlet secret create ${quote(name || "NAME")} --stack ${stack}`,
  }),
});

export const rotateSecret = (stack: string, kind: api.SecretKind, name: string): Action => ({
  label: "Replace",
  target: name,
  description:
    "Store a new value, and replace the tasks of all services that mount it." +
    (name.includes(":") ? " Change its variable or file too, since a deploy with the old value is held." : ""),
  ...(name.startsWith(`${stack}:`) ? { permission: "deploy", stack } : { permission: "operate" }),
  isDestructive: true,
  fields: [
    kind === "config" ? { label: "Value", kind: "textarea" } : VALUE,
    {
      label: "Accept a risk (optional)",
      path: "accepted_risks",
      hint: "The password of a database is refused until you have changed it there. Then enter the id of that risk.",
      isOptional: true,
    },
  ],
  build(value, risks) {
    const stored = kind === "config" ? value : dropFinalBreaks(value); // a config is a text file
    const riskIds = risks.match(/\S+/g) ?? [];
    const options =
      formatFlag("--config", kind === "config") + riskIds.map((id) => ` --accept-risk ${quote(id)}`).join("");
    return {
      method: "POST",
      path: `/v1/${kind}s/${encodeURIComponent(name)}/rotate`,
      body: { value: encodeBase64(stored), accepted_risks: riskIds } satisfies Partial<api.SecretRotation>,
      command: `swarmlet secret rotate ${quote(name)}${options}`,
    };
  },
});
