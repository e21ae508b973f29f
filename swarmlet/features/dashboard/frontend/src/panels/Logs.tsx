/** The merged, searchable logs of several tasks. Scrolling up freezes the view. */
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { TaskView } from "../api/schema";
import { Search, Select, Toggle } from "../components/controls";
import { Loaded, Notice } from "../components/layout";
import { formatClock, formatCount, stackOf } from "../logic/format";
import { matchesLine } from "../logic/text";
import { useLogs, type SourcedLine } from "../state/logs";
import { useApi } from "../state/resource";
import { getParameter, setParameter } from "../state/route";
import { LogSearch } from "./LogSearch";
import { taskOptions } from "./Tasks";

const STREAMS_MAX = 20;
const SHOWN_LINES_MAX = 1000;

export function Logs(scope: { service?: string; stack?: string }) {
  const isArchive = !!getParameter("archive");
  const service = scope.service ?? (getParameter("service") || undefined);
  const tasks = useApi(!isArchive && "/v1/tasks", { ...scope, service, all: 1 });
  const services = useApi(!!scope.stack && "/v1/stacks/{stack}", { stack: scope.stack }).data?.services ?? [];
  const serviceOptions = services.map(({ id, name }): [string, string] => [id, name]);
  return (
    <>
      <div class="row">
        <div class="segments">
          <button aria-pressed={!isArchive} onClick={() => setParameter("archive", "")}>
            Running tasks
          </button>
          <button aria-pressed={isArchive} onClick={() => setParameter("archive", "1")}>
            Search old logs
          </button>
        </div>
        {services.length > 1 && (
          <Select name="service" label="Service" options={[["", "All services"], ...serviceOptions]} />
        )}
      </div>
      {isArchive ? (
        <LogSearch key={service} stack={scope.stack ?? stackOf(scope.service!)} service={service} />
      ) : (
        <Loaded from={tasks}>{({ items }) => <MergedLogs key={service} tasks={items} />}</Loaded>
      )}
    </>
  );
}

export const MergedLogs = ({ tasks }: { tasks: TaskView[] }) => <LogView key={getParameter("task")} tasks={tasks} />;

function LogView({ tasks }: { tasks: TaskView[] }) {
  const [chosen, search, onlyErrors] = [getParameter("task"), getParameter("q"), getParameter("stderr")];
  const candidates = tasks
    .filter((task) => (chosen ? task.id === chosen : task.phase !== "pending" && task.phase !== "pulling"))
    .sort((a, b) => Number(b.desired === "run") - Number(a.desired === "run") || b.created_at - a.created_at);
  const followed = candidates.slice(0, STREAMS_MAX);
  const { lines, errors } = useLogs(followed);
  const [frozen, setFrozen] = useState<SourcedLine[]>();
  const found = (frozen ?? lines).filter((line) => matchesLine(line, search, !!onlyErrors));

  const box = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => void (frozen || box.current!.scrollTo(0, box.current!.scrollHeight)));
  function onScroll() {
    const { scrollHeight, scrollTop, clientHeight } = box.current!;
    if (!frozen && scrollHeight - scrollTop - clientHeight > 40) setFrozen(lines);
  }

  return (
    <>
      <div class="row">
        <Search label="Search logs" />
        <Select name="task" label="Task" options={[["", "All tasks"], ...taskOptions(tasks)]} />
        <Toggle name="stderr" label="Only stderr" />
        <div class="row end">
          <span class="muted">
            {found.length > SHOWN_LINES_MAX && `Last ${SHOWN_LINES_MAX} of `}
            {formatCount(found.length, "line")}
          </span>
          <button class={frozen ? "primary" : ""} onClick={() => setFrozen(frozen ? undefined : lines)}>
            {frozen ? "Follow" : "Freeze"}
          </button>
        </div>
      </div>
      <Notice
        text={[
          candidates.length > STREAMS_MAX
            ? `Showing ${STREAMS_MAX} of ${candidates.length} tasks. Select a task to see another.`
            : "",
          chosen && !candidates.length
            ? "This task no longer exists. Search the old logs, or see its crash reports under Diagnosis."
            : "",
          search || onlyErrors ? "This filters only the latest lines. Use Search old logs to find all matches." : "",
          ...followed.map((task) => errors[task.id]),
        ]}
      />
      <div
        class="console tall"
        ref={box}
        onScroll={onScroll}
        role="log"
        aria-live="off"
        aria-label="Log lines"
        tabIndex={0}
      >
        {found.slice(-SHOWN_LINES_MAX).map((line) => (
          <div key={line} class={`line ${line.stream}`}>
            <time title={new Date(line.at * 1000).toDateString()}>{formatClock(line.at)}</time>
            <span class="source" title={line.task} style={{ color: `hsl(${100 + line.slot * 67} 65% 74%)` }}>
              {line.source}
            </span>
            <span>{line.text}</span>
          </div>
        ))}
        {!found.length && (lines.length ? "No line matches." : "No output yet.")}
      </div>
    </>
  );
}
