/** Edits that are not deployed yet. They survive a visit to another page, but are never written to the browser's disk. */
import { computed, effect, signal } from "@preact/signals";
import type { DeployRequest, SourceView } from "../api/schema";
import { session } from "../api/session";
import { changeCount } from "./cluster";

export interface Draft {
  /** What a deploy requires to be unchanged: the edited source, or else the stack's current deployment. */
  base: { edits: string } | { based_on: number };
  composeFiles: string[];
  original: Record<string, string>;
  files: Record<string, string>;
  /** The deployment that has these files but still waits. If it fails, the draft is the only editable copy. */
  sentAs?: number;
}

export const drafts = signal<Record<string, Draft | undefined>>({});

/** The last rehearsal that this tab has started for each stack, so that its report survives a visit to its log. */
const rehearsals = signal<Record<string, { input: string; number: number } | undefined>>({});

export function setDraft(stack: string, draft?: Draft): void {
  drafts.value = { ...drafts.value, [stack]: draft };
  if (!draft) rehearsals.value = { ...rehearsals.value, [stack]: undefined };
}

/** A dialog may have changed a variable, which an earlier rehearsal has not tried. */
const identifyInput = (draft: Draft) => JSON.stringify([buildRequest(draft), changeCount.value]);

export function setRehearsal(stack: string, draft: Draft, number: number): void {
  rehearsals.value = { ...rehearsals.value, [stack]: { input: identifyInput(draft), number } };
}

/** Return the number of the deployment that has rehearsed exactly these files, or 0. */
export function findRehearsal(stack: string, draft: Draft): number {
  const rehearsal = rehearsals.value[stack];
  return rehearsal?.input === identifyInput(draft) ? rehearsal.number : 0;
}

export const isEdited = (draft?: Draft) => !!draft && JSON.stringify(draft.files) !== JSON.stringify(draft.original);

export function startDraft(source: SourceView | undefined, deployment: number): Draft {
  const files = source?.files ?? { "compose.yaml": "" };
  const base = source ? { edits: source.version } : { based_on: deployment };
  return { base, composeFiles: source?.compose_files ?? ["compose.yaml"], original: files, files };
}

export function buildRequest({ base, composeFiles, files }: Draft): Partial<DeployRequest> {
  const [first, ...overrides] = composeFiles.map((filename) => ({ filename, compose: files[filename]! }));
  const referenced = Object.entries(files).filter(([name]) => !composeFiles.includes(name));
  return { ...base, ...first, overrides, files: Object.fromEntries(referenced) };
}

// A draft may hold revealed credentials, which the next user of this tab must not see.
const user = computed(() => (session.value.state === "authenticated" ? session.value.whoami.name : ""));
let owner = "";
effect(() => {
  if (user.value && user.value !== owner) [drafts.value, rehearsals.value, owner] = [{}, {}, user.value];
});
addEventListener("beforeunload", (event) => Object.values(drafts.value).some(isEdited) && event.preventDefault());
