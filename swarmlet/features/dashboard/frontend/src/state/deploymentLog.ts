/** The live log of a deployment. */
import { signal } from "@preact/signals";
import { useLayoutEffect, useMemo } from "preact/hooks";
import type { LogLine, LogView } from "../api/schema";
import { watch } from "../api/socket";
import { appendLines } from "../logic/deployments";
import { fillPath } from "../logic/urls";
import type { Resource } from "./resource";

/** More than the cluster keeps, so that only a log that is followed for long is shortened here. */
const LINES_MAX = 10_000;
const PAUSE_MS = 500;

/** Follow a log while the component is mounted. Each batch moves the watch past its last line, so none is sent twice. */
export function useDeploymentLog(stack: string, number: number): Resource<LogLine[]> {
  const state = useMemo(() => signal<Resource<LogLine[]>>({}), [stack, number]);
  useLayoutEffect(() => {
    let stop = () => {};
    let timer = 0;
    function follow() {
      const after = state.peek().data?.at(-1)?.number ?? 0;
      const path = fillPath("/v1/stacks/{stack}/deployments/{number}/log", { stack, number, after });
      stop = watch(path, onLines, ({ message }) => (state.value = { data: state.peek().data, error: message }));
    }
    function onLines({ lines }: LogView) {
      state.value = { data: appendLines(state.peek().data ?? [], lines, LINES_MAX) };
      if (!lines.length) return;
      stop();
      timer = window.setTimeout(follow, PAUSE_MS);
    }
    follow();
    return () => {
      clearTimeout(timer);
      stop();
    };
  }, [state]);
  return state.value;
}
