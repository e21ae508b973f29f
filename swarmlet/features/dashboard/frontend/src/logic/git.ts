/** Translates between the Git form, a request and a command. */
import type { FollowOptions, FollowRequest, OptionChanges, PreviewChanges } from "../api/schema";
import { formatFlag, formatOption, quote } from "./format";
import { splitWords } from "./text";

const DAY_S = 86_400;

/** Return the form's values for a stack's options, or for a stack that is not connected. */
export const fillGitForm = (options?: FollowOptions) => ({
  url: options?.url ?? "",
  branch: options?.branch ?? "",
  path: options && options.path !== "." ? options.path : "",
  files: joinWords(options?.files),
  token: "",
  removesToken: "",
  forgeUrl: "",
  builds: options?.builds ? "1" : "",
  rehearses: options?.rehearses ? "1" : "",
  check: joinWords(options?.check),
  previews: options?.previews ? "1" : "",
  previewsMax: String(options?.previews?.count_max ?? ""),
  previewDays: options?.previews ? String(options.previews.ttl_s / DAY_S) : "",
  previewData: options?.previews?.data_from ?? "",
  previewSecrets: options?.previews?.shares_secrets ? "1" : "",
  sanitizer: joinWords(options?.previews?.sanitizer),
  submodules: joinWords(options?.submodules),
  ca: options?.ca ?? "",
});
export type GitForm = ReturnType<typeof fillGitForm>;

const joinWords = (words: string[] = []) => words.map(quote).join(" ");
const listWords = (text: string) => splitWords(text) ?? [];

/** Return whether the form would send the stored token to a place for which it was not given. The API refuses that. */
export function widensTokenScope(form: GitForm, before: GitForm): boolean {
  const hasNewSubmodule = listWords(form.submodules).some((name) => !listWords(before.submodules).includes(name));
  return form.url !== before.url || hasNewSubmodule || (form.ca !== "" && form.ca !== before.ca);
}

/** Build the request with only the options that the user has changed, so that it keeps everybody else's changes. */
export function buildGitChange(form: GitForm, before: GitForm): { body: object; argumentText: string } {
  const options: Partial<Omit<OptionChanges, "previews">> & { previews?: Partial<PreviewChanges> | false } = {};
  const isChanged = (key: keyof GitForm) => form[key] !== before[key];
  // A new token goes only to the places that its own request names.
  const isNamed = (key: keyof GitForm) => isChanged(key) || (form.token !== "" && form[key] !== "");
  let argumentText = "";

  function addOption(name: string, value: string): string {
    argumentText += ` ${name} ${quote(value)}`;
    return value;
  }
  function addList(name: string, text: string): string[] {
    const words = listWords(text);
    for (const word of words.length ? words : [""]) addOption(name, word);
    return words;
  }
  function addSwitch(name: string, value: string): boolean {
    argumentText += value ? ` --${name}` : ` --no-${name}`;
    return value !== "";
  }

  if (isNamed("url") || !before.url) {
    options.url = form.url;
    argumentText += ` ${quote(form.url || "URL")}`;
  }
  if (isChanged("branch")) options.branch = addOption("--branch", form.branch);
  if (isChanged("path")) options.path = addOption("--path", form.path);
  if (isChanged("files")) options.files = addList("--file", form.files);
  if (isNamed("submodules")) options.submodules = addList("--submodule", form.submodules);
  if (isNamed("ca")) {
    options.ca = form.ca;
    addOption("--ca-file", form.ca && "FILE");
  }
  if (isChanged("builds")) options.builds = addSwitch("allow-builds", form.builds);
  if (isChanged("rehearses")) options.rehearses = addSwitch("rehearse", form.rehearses);
  if (form.rehearses && isChanged("check")) options.check = listWords(addOption("--check", form.check));

  if (isChanged("previews")) options.previews = addSwitch("previews", form.previews) && {};
  if (form.previews) {
    const previews: Partial<PreviewChanges> = {};
    if (isChanged("previewsMax")) previews.count_max = Number(addOption("--previews-max", form.previewsMax || "5"));
    if (isChanged("previewDays")) {
      previews.ttl_s = Number(form.previewDays) * DAY_S;
      addOption("--preview-ttl", form.previewDays && `${form.previewDays}d`);
    }
    if (isChanged("previewData")) previews.data_from = addOption("--preview-data", form.previewData);
    if (isChanged("previewSecrets")) previews.shares_secrets = addSwitch("preview-secrets", form.previewSecrets);
    if (form.previewData && isChanged("sanitizer"))
      previews.sanitizer = listWords(addOption("--preview-sanitize", form.sanitizer));
    if (Object.keys(previews).length) options.previews = { ...previews, enables: isChanged("previews") };
  }

  // A token of null keeps the stored one, and an empty one removes it.
  const token = form.token || (form.removesToken ? "" : null);
  const forgeUrl = form.token && form.forgeUrl;
  argumentText += formatFlag("--token-stdin", token !== null) + formatOption("--forge-url", forgeUrl);
  const access: Partial<FollowRequest> = { token, forge_url: forgeUrl || null };
  return { body: { ...access, options }, argumentText };
}
