import { useState } from "preact/hooks";
import type { ApiError, Problem } from "../api/http";

/** Wrap a form's request with its progress and its error message. `problem` is set if the agent refused it. */
export function useSubmit(send: () => Promise<unknown>) {
  const [state, setState] = useState<{ isBusy: boolean; error: string; problem?: Problem }>({
    isBusy: false,
    error: "",
  });
  function submit(event?: Event) {
    event?.preventDefault();
    if (state.isBusy) return;
    setState({ isBusy: true, error: "" });
    send().then(
      () => setState({ isBusy: false, error: "" }),
      (error: Error) => setState({ isBusy: false, error: error.message, problem: (error as ApiError).problem }),
    );
  }
  return { ...state, submit };
}
