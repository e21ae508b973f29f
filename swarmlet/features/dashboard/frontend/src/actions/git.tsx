/** The actions on a stack's Git repository. */
import type * as api from "../api/schema";
import { Command } from "../components/Command";
import type { Field, Option } from "../components/Input";
import { Facts, Notice } from "../components/layout";
import { buildGitChange, fillGitForm, widensTokenScope, type GitForm } from "../logic/git";
import { splitWords } from "../logic/text";
import { can } from "../state/cluster";
import type { Action } from "./action";
import { onStack, pathOf } from "./stacks";

/** The facts that decide which options can work. */
export interface GitContext {
  /** Absent while the stack is not connected. */
  stored?: api.FollowDetails;
  domain: string;
  stacks: string[];
}

const PREVIEW_EXPOSURE = "A preview is as public as the stack that it copies.";
const KEYS = Object.keys(fillGitForm()) as (keyof GitForm)[];
const PATHS: Partial<Record<keyof GitForm, string>> = {
  url: "options.url",
  branch: "options.branch",
  path: "options.path",
  files: "options.files",
  token: "token",
  forgeUrl: "forge_url",
  builds: "options.builds",
  rehearses: "options.rehearses",
  check: "options.check",
  previews: "options.previews.enables",
  previewsMax: "options.previews.count_max",
  previewDays: "options.previews.ttl_s",
  previewData: "options.previews.data_from",
  previewSecrets: "options.previews.shares_secrets",
  sanitizer: "options.previews.sanitizer",
  submodules: "options.submodules",
  ca: "options.ca",
};
const toForm = (values: string[]) => Object.fromEntries(KEYS.map((key, index) => [key, values[index]])) as GitForm;
const shownIf = (test: (form: GitForm) => unknown) => ({ isShown: (...values: string[]) => !!test(toForm(values)) });

/** Connect a stack to a repository, or change its options. */
export function connectGit(stack: string, context: GitContext): Action {
  const { stored } = context;
  const before = fillGitForm(stored?.options);
  const fields = describeFields(stack, context);
  return {
    ...onStack(stack),
    permission: "administer",
    label: stored ? "Edit" : "Connect a repository",
    title: stored ? `Edit the Git options of ${stack}` : `Connect ${stack} to a repository`,
    confirmLabel: stored ? "Save" : "Connect",
    description: stored
      ? "Saving deploys the branch again, unless deploys are paused. The deploy key and the webhook stay the same."
      : "Deploy the branch now, and after each push. Its Compose file replaces the stack's.",
    fields: KEYS.map((key) => ({ isOptional: true, ...fields[key], path: PATHS[key], initial: before[key] })),
    validate: (...values) => validateForm(stack, toForm(values), context),
    build(...values) {
      const { body, argumentText } = buildGitChange(toForm(values), before);
      return {
        method: "PUT",
        path: pathOf(stack, "/git"),
        body,
        command: `swarmlet git connect ${stack}${argumentText}`,
      };
    },
    onDone: (reply: api.FollowReply) => <Setup reply={reply} />,
  };
}

function describeFields(stack: string, context: GitContext): Record<keyof GitForm, Field> {
  const hasToken = context.stored?.has_token;
  const storedSource = context.stored?.options.previews?.data_from;
  const sources = new Set(storedSource ? [storedSource, ...context.stacks] : context.stacks);
  const copies = [...sources].map((name): Option => [
    name,
    `A copy of ${name}`,
    can("administer", name) ? "" : "you are not its admin",
  ]);
  const withPreviews = shownIf((form) => form.previews);
  return {
    url: { label: "Repository", placeholder: "git@github.com:team/shop.git", isOptional: false },
    branch: { label: "Branch", placeholder: "The default branch" },
    path: { label: "Directory", placeholder: "The top directory" },
    files: { label: "Compose files", placeholder: "compose.yaml", hint: "Separate several with spaces." },
    token: {
      label: "Access token",
      kind: "password",
      placeholder: hasToken ? "Leave empty to keep the stored token" : "",
      hint: "For HTTPS, commit statuses and previews.",
    },
    removesToken: { label: "Remove the stored token", kind: "checkbox", ...shownIf((form) => hasToken && !form.token) },
    forgeUrl: {
      label: "Web address",
      hint: "The repository's web page, if its URL does not imply it.",
      ...shownIf((form) => form.token),
    },
    builds: { label: "Build images on a node", kind: "checkbox", hint: "A build can become root there." },
    rehearses: { label: "Rehearse each commit on a copy first", kind: "checkbox" },
    check: {
      label: "Check",
      placeholder: "web ./smoke-test.sh",
      hint: "A service, then a command that must succeed in the rehearsal.",
      ...shownIf((form) => form.rehearses),
    },
    previews: {
      label: "Preview each pull request",
      kind: "checkbox",
      hint: context.stored?.options.previews
        ? `${PREVIEW_EXPOSURE} Switching this off DELETES the previews with their data.`
        : PREVIEW_EXPOSURE,
      findObstacle: (...values) => findPreviewObstacle(stack, toForm(values), context),
    },
    previewsMax: {
      label: "Most previews at a time",
      kind: "number",
      min: 1,
      max: 50,
      placeholder: "5",
      ...withPreviews,
    },
    previewDays: {
      label: "Days to keep a preview",
      pattern: "(?=.*[1-9])\\d*\\.?\\d+",
      placeholder: "7",
      ...withPreviews,
    },
    previewData: {
      label: "Data of previews",
      options: [["", "Empty volumes"], ...copies],
      hint: "Anybody who can push a branch can read the copy, with that stack's variables and secrets.",
      ...withPreviews,
    },
    previewSecrets: {
      label: "Give previews this stack's own secrets",
      kind: "checkbox",
      hint: "Anybody who can push a branch can then read them. Empty volumes and SOPS files need this.",
      ...withPreviews,
    },
    sanitizer: {
      label: "Sanitizer",
      placeholder: "web ./remove-personal-data.sh",
      hint: "A service, then a command. Without it, anybody who can push a branch can read all the copied data.",
      ...shownIf((form) => form.previews && form.previewData),
    },
    submodules: {
      label: "Private submodules",
      placeholder: "team/theme",
      hint: "Other repositories on that server that get the token and the deploy key.",
    },
    ca: { label: "Private CA", kind: "textarea", rows: 2, hint: "The server's CA certificate, in PEM." },
  };
}

const keepsToken = (form: GitForm, { stored }: GitContext) => !!stored?.has_token && !form.token && !form.removesToken;

function findPreviewObstacle(stack: string, form: GitForm, context: GitContext): string {
  if (!can("administer", `${stack}-pr-*`)) return `Previews need an admin of the stacks ${stack}-pr-*.`;
  if (!context.domain) return "Previews need a domain. Run 'swarmlet cluster settings set ingress.domain=DOMAIN'.";
  return form.token || keepsToken(form, context) ? "" : "Previews need an access token.";
}

function validateForm(stack: string, form: GitForm, context: GitContext): string {
  // A hidden field is not sent, and could not be corrected.
  const commands = [form.rehearses && form.check, form.previews && form.previewData && form.sanitizer];
  const unclosed = [form.files, form.submodules, ...commands].find((text) => !splitWords(text));
  if (unclosed) return `A quote is not closed in: ${unclosed}`;
  const incomplete = commands.find((text) => splitWords(text)?.length === 1);
  if (incomplete) return `Write a service and then a command, instead of: ${incomplete}`;
  if (keepsToken(form, context) && widensTokenScope(form, fillGitForm(context.stored?.options)))
    return "The stored token was not given for this repository, submodule or CA. Enter it again, or remove it.";
  return form.previews && findPreviewObstacle(stack, form, context);
}

/** What the repository's owner must set up. */
const Setup = ({ reply }: { reply: api.FollowReply }) => (
  <>
    {reply.host_keys.length > 0 && (
      <>
        <p>The repository needs this deploy key, read-only:</p>
        <Command text={reply.deploy_key} isValue />
        <Notice text={["These keys of the server are trusted. Compare them with its own:", ...reply.host_keys]} />
      </>
    )}
    <p>
      The options are saved, and the cluster polls the repository. To deploy without delay,
      {reply.webhook_url ? " add a webhook:" : " open the API with the setting api.public, and add a webhook:"}
    </p>
    <Facts
      facts={{
        [reply.webhook_url ? "URL" : "Path"]: <code>{reply.webhook_url || reply.webhook_path}</code>,
        Secret: <code>{reply.webhook_secret}</code>,
        "Commit statuses": reply.forge || "none: they need a token for GitHub, GitLab or Gitea",
      }}
    />
  </>
);

const CONTROLS = {
  Pause: ["POST", "/git/pause", "Deploy no new commits until you resume."],
  Resume: ["POST", "/git/resume", "Deploy the branch's newest commit now, and then after each push."],
  Disconnect: [
    "DELETE",
    "/git",
    "Stop deploying from the repository, and DELETE the previews of its pull requests with their data. " +
      "The stack keeps running, and can be edited here.",
  ],
} as const;

export function controlGit(stack: string, label: keyof typeof CONTROLS): Action {
  const [method, rest, description] = CONTROLS[label];
  return {
    ...onStack(stack),
    label,
    description,
    isDestructive: label === "Disconnect",
    build: () => ({ method, path: pathOf(stack, rest), command: `swarmlet git ${label.toLowerCase()} ${stack}` }),
  };
}

export const approveCommit = (stack: string, commit: string): Action => ({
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
