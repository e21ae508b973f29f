/** Searches the archived logs of the last days, including those of tasks that no longer exist. */
import { useEffect, useState } from "preact/hooks";
import { useSubmit } from "../actions/useSubmit";
import { request } from "../api/http";
import type { LogSearchReply } from "../api/schema";
import { Toggle } from "../components/controls";
import { Input, type Field } from "../components/Input";
import { Card, Notice } from "../components/layout";
import { formatCount, formatDate } from "../logic/format";
import { buildWordPattern, matchesLine, stripEscapes } from "../logic/text";
import { fillPath } from "../logic/urls";
import { getParameter, setParameter } from "../state/route";

const LINES_MAX = 1000;
const FIELDS: Record<string, Field> = {
  q: { label: "Words", placeholder: "In any order and case", isOptional: true },
  grep: { label: "Regular expression", placeholder: "(?i)error|timeout", isOptional: true },
  since: { label: "From", kind: "datetime-local", isOptional: true },
  until: { label: "Until", kind: "datetime-local", isOptional: true },
  revision: { label: "Deployment", kind: "number", min: 1, placeholder: "any", isOptional: true },
};
const getTime = (name: string) => new Date(getParameter(name)).getTime() / 1000 || undefined;

export function LogSearch({ stack, service }: { stack: string; service?: string }) {
  const [reply, setReply] = useState<LogSearchReply>();
  const { submit, isBusy, error } = useSubmit(async () => {
    setReply(undefined);
    const [search, onlyErrors] = [getParameter("q"), !!getParameter("stderr")];
    const filter = {
      service,
      grep: getParameter("grep") || buildWordPattern(search),
      revision: getParameter("revision"),
    };
    const range = { since: getTime("since"), until: getTime("until"), tail: LINES_MAX };
    const path = fillPath("/v1/stacks/{stack}/logs", { stack, ...filter, ...range });
    const candidates = await request<LogSearchReply>("GET", path);
    setReply({ ...candidates, lines: candidates.lines.filter((line) => matchesLine(line, search, onlyErrors)) });
  });
  // A search of the live logs continues here.
  useEffect(() => void ((getParameter("q") || getParameter("stderr")) && submit()), []);
  return (
    <>
      <Card>
        <form class="entry fields" onSubmit={submit}>
          {Object.entries(FIELDS).map(([name, field]) => (
            <Input field={field} value={getParameter(name)} onInput={(value) => setParameter(name, value)} />
          ))}
          <Toggle name="stderr" label="Only stderr" />
          <button class="primary" disabled={isBusy}>
            {isBusy ? "Searching…" : "Search"}
          </button>
        </form>
      </Card>
      <Notice tone="bad" text={error} />
      {reply && (
        <>
          <Notice text={reply.gaps} />
          <p class="muted" role="status">
            {reply.is_truncated
              ? `${formatCount(reply.lines.length, "line")}. Earlier lines were not searched: narrow the search, or set Until.`
              : formatCount(reply.lines.length, "line")}
          </p>
          <div class="console tall" role="log" aria-live="off" aria-label="Log lines" tabIndex={0}>
            {reply.lines.map((line) => (
              <div class={`line ${line.stream}`}>
                <time>{formatDate(line.at)}</time>
                <span class="source" title={`${line.task}, deployment ${line.revision}`}>
                  {line.service.split(".").at(-1)}.{line.slot}@{line.node}
                </span>
                <span>{stripEscapes(line.text)}</span>
              </div>
            ))}
          </div>
        </>
      )}
    </>
  );
}
