/** Searches templates, and formats the command that installs one. */
import type { TemplateSettingView, TemplateView } from "../api/schema";
import { formatOption, quote } from "./format";
import { matchesSearch } from "./text";

/** What the user has entered. A setting that is absent from `values` keeps its default. */
export interface Choices {
  stack: string;
  domain: string;
  values: Record<string, string>;
}

/** Return the templates that match a search, beginning with those whose names match it. */
export function searchTemplates(templates: TemplateView[], search: string): TemplateView[] {
  const rank = ({ name }: TemplateView) => (matchesSearch(name, search) ? 0 : 1);
  return templates
    .filter(({ id, description, tags }) => matchesSearch([id, description, ...tags].join(" "), search))
    .sort((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name));
}

export function formatInstall(id: string, source: string, choices: Choices, settings: TemplateSettingView[]): string {
  let command = `swarmlet template install ${quote(id)} ${quote(choices.stack)}`;
  command += formatOption("--from", source) + formatOption("--domain", choices.domain);
  for (const [name, value] of Object.entries(choices.values)) {
    const isSecret = settings.find((setting) => setting.name === name)?.is_secret ?? true;
    command += formatOption("--set", `${name}=${isSecret && value ? "VALUE" : value}`);
  }
  return command;
}
