/** A stored variable's value. It is fetched only when the user asks for it. */
import { useState } from "preact/hooks";
import { useSubmit } from "../actions/useSubmit";
import { request } from "../api/http";
import type { VariableView } from "../api/schema";
import { fillPath } from "../logic/urls";
import { can } from "../state/cluster";
import { Notice } from "./layout";

export function StoredValue({ stack, name }: { stack: string; name: string }) {
  const [value, setValue] = useState<string>();
  const [isCopied, setCopied] = useState(false);
  async function fetchValue(): Promise<string> {
    const { items } = await request<{ items: VariableView[] }>(
      "GET",
      fillPath("/v1/stacks/{stack}/env/values", { stack }),
    );
    const stored = items.find((variable) => variable.name === name)?.value;
    if (stored == null) throw new Error(`${name} is no longer stored.`);
    return stored;
  }
  const toggle = useSubmit(async () => setValue(value === undefined ? await fetchValue() : undefined));
  const copy = useSubmit(async () => {
    // Safari allows a write only during the click, so it gets the promise of the text.
    const text = fetchValue().then((stored) => new Blob([stored], { type: "text/plain" }));
    await navigator.clipboard.write([new ClipboardItem({ "text/plain": text })]);
    setCopied(true);
  });
  const verb = value === undefined ? "Show" : "Hide";
  return (
    <span class="row">
      {value === undefined ? <span class="muted">••••••••</span> : <code class="value">{value || "(empty)"}</code>}
      {can("deploy", stack) && (
        <button type="button" class="quiet link" aria-label={`${verb} ${name}`} onClick={toggle.submit}>
          {verb}
        </button>
      )}
      {can("deploy", stack) && isSecureContext && (
        <button
          type="button"
          class="quiet link"
          aria-label={`Copy ${name}`}
          onClick={copy.submit}
          onBlur={() => setCopied(false)}
        >
          {isCopied ? "Copied" : "Copy"}
        </button>
      )}
      <Notice tone="bad" text={toggle.error || copy.error} />
    </span>
  );
}
