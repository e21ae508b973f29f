import { useState } from "preact/hooks";

/** Wrap a form's request with its progress and its error message. */
export function useSubmit(send: () => Promise<unknown>) {
  const [state, setState] = useState({ isBusy: false, error: "" });
  function submit(event?: Event) {
    event?.preventDefault();
    if (state.isBusy) return;
    setState({ isBusy: true, error: "" });
    send().then(
      () => setState({ isBusy: false, error: "" }),
      (error: Error) => setState({ isBusy: false, error: error.message }),
    );
  }
  return { ...state, submit };
}
