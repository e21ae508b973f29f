/** The actions that set up the cluster: nodes, certificates and the receivers of alerts. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import { Command } from "../components/Command";
import { formatFlag, formatOption, quote } from "../logic/format";
import type { Action } from "./action";
import { STACK_NAME } from "./stacks";

export const addNode: Action = {
  label: "Add a node",
  confirmLabel: "Create a join token",
  target: "",
  description: (
    <div class="column tight">
      <p>On your computer, this command installs swarmlet on a server over SSH, joins it and tests it:</p>
      <Command text="swarmlet machine add root@HOST" />
      <p>If swarmlet is installed there already, it can join with a token instead.</p>
    </div>
  ),
  permission: "administer",
  fields: [
    {
      label: "Role",
      initial: "node",
      options: [
        ["node", "Worker: only runs tasks"],
        ["voter", "Voter: may also lead, and can read all secrets"],
      ],
    },
  ],
  build: (role) => ({
    method: "POST",
    path: "/v1/join-tokens",
    body: { role: role as api.NodeRole, ttl_s: 3600, uses: 1 } satisfies Partial<api.JoinTokenRequest>,
    command: "",
  }),
  onDone: ({ token, addresses }: api.NewJoinToken) => (
    <>
      <p>Run this as root on the new host. The token works once, within an hour.</p>
      <Command text={`swarmlet join ${[token, ...addresses].map(quote).join(" ")}`} />
    </>
  ),
};

export const enableAcme: Action = {
  label: "Enable Let's Encrypt",
  target: "",
  description:
    "Get and renew certificates for all public host names. They must resolve to your nodes, with port 80 or 443 " +
    "open. This accepts the CA's terms of service.",
  permission: "administer",
  fields: [{ label: "Contact address", kind: "email", placeholder: "ops@example.org" }],
  build: (email) => ({
    method: "PATCH",
    path: "/v1/settings",
    body: { values: { "ingress.acme.email": email } } satisfies api.SettingsChange,
    command: `swarmlet cluster settings set ${quote(`ingress.acme.email=${email}`)}`,
  }),
};

export const changeAcmeContact = (email: string): Action => ({
  ...enableAcme,
  label: "Change the address",
  title: "Change the contact address",
  confirmLabel: "Save",
  description: "The CA gets this address as the contact of the cluster's account. The certificates stay.",
  fields: [{ label: "Contact address", kind: "email", initial: email }],
});

const receiverPath = (name: string) => `/v1/receivers/${encodeURIComponent(name)}`;

export const addReceiver: Action = {
  label: "Add a receiver",
  target: "",
  description: "Alerts are sent to it when they fire. Its URL and password are stored encrypted.",
  permission: "administer",
  fields: [
    { ...STACK_NAME, placeholder: "phone" },
    {
      label: "Kind",
      initial: "apprise",
      options: [
        ["apprise", "ntfy, email, Slack, Telegram and others: an Apprise URL"],
        ["webhook", "Webhook: https://HOST/PATH"],
        ["heartbeat", "Heartbeat: a URL of healthchecks.io or Uptime Kuma, called every minute while all is well"],
      ],
    },
    { label: "URL", path: "address.url", placeholder: "https://ntfy.sh/TOPIC" },
    { label: "User", path: "address.user", isOptional: true, isRemedy: true },
    {
      label: "Password or token",
      path: "address.password",
      kind: "password",
      isOptional: true,
      isShown: (_name, kind) => kind !== "apprise",
    },
    { label: "Only critical alerts", kind: "checkbox", isShown: (_name, kind) => kind !== "heartbeat" },
    {
      label: "Also notify when an alert is resolved",
      kind: "checkbox",
      initial: "1",
      isShown: (_name, kind) => kind !== "heartbeat",
    },
    {
      label: "Send without TLS",
      path: "address.plaintext",
      kind: "checkbox",
      hint: "Anybody on the way can then read the alerts and the password.",
      isRemedy: true,
    },
  ],
  async verify(name) {
    const { items } = await request<{ items: api.ReceiverView[] }>("GET", "/v1/receivers");
    if (items.some((receiver) => receiver.name === name)) throw new Error(`${name} exists: choose another name.`);
  },
  build: (name, kind, url, user, password, onlyCritical, sendsResolved, plaintext) => ({
    method: "PUT",
    path: receiverPath(name),
    body: {
      address: {
        kind,
        url,
        plaintext: !!plaintext,
        ...(kind !== "apprise" && { user, password }),
      },
      only_critical: !!onlyCritical && kind !== "heartbeat",
      send_resolved: !!sendsResolved && kind !== "heartbeat",
    },
    command:
      `swarmlet alert receiver set ${quote(name || "NAME")} ${kind} URL` +
      formatOption("--user", user) +
      formatFlag("--plaintext", plaintext) +
      formatFlag("--only-critical", onlyCritical && kind !== "heartbeat") +
      formatFlag("--send-resolved", sendsResolved && kind !== "heartbeat"),
  }),
};

export const testReceiver = (name: string): Action => ({
  label: "Test",
  target: name,
  description: "Send a test notification now.",
  permission: "operate",
  build: () => ({
    method: "POST",
    path: `${receiverPath(name)}/test`,
    command: `swarmlet alert receiver test ${quote(name)}`,
  }),
});

export const removeReceiver = (name: string): Action => ({
  label: "Remove",
  target: name,
  description: "Send no more alerts to it.",
  permission: "administer",
  isDestructive: true,
  build: () => ({ method: "DELETE", path: receiverPath(name), command: `swarmlet alert receiver rm ${quote(name)}` }),
});
