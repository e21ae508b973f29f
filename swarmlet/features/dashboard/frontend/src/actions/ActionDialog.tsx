/** Buttons for actions, and the one dialog that confirms them. It outlives a button that live data removes. */
import { signal } from "@preact/signals";
import type { ComponentChildren as Children } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { request } from "../api/http";
import type { Loss } from "../api/schema";
import { Command } from "../components/Command";
import { Input } from "../components/Input";
import { Loaded, Notice } from "../components/layout";
import { addForce, areSameLosses } from "../logic/losses";
import { findBlame } from "../logic/remedies";
import { can, changeCount, readOnlyReason } from "../state/cluster";
import type { Resource } from "../state/resource";
import type { Action } from "./action";
import { fetchLosses, findRefusedLosses, Losses } from "./Losses";
import { PLAN_CHANGED } from "./Plan";
import { useSubmit } from "./useSubmit";

const TOAST_MS = 6000;
const TYPING_PAUSE_MS = 300;
const pending = signal<Action | null>(null);
export const toast = signal("");

export function ActionButton({ action, primary }: { action: Action; primary?: boolean }) {
  if (!can(action.permission, action.stack)) return null;
  const reason = readOnlyReason.value || action.obstacle;
  if (reason) return <DisabledButton label={action.label} reason={reason} />;
  return (
    <button class={primary ? "primary" : ""} onClick={() => (pending.value = action)}>
      {action.label}
    </button>
  );
}

/** A button that only says why it cannot be used. It still takes focus and taps, since a phone shows no tooltip. */
export const DisabledButton = ({ label, reason }: { label: string; reason: string }) => (
  <button type="button" aria-disabled="true" title={reason} onClick={() => (toast.value = reason)}>
    {label}
  </button>
);

export function ActionHost() {
  useEffect(() => () => void (pending.value = null), []);
  useEffect(() => {
    const timer = setTimeout(() => (toast.value = ""), TOAST_MS);
    return () => clearTimeout(timer);
  }, [toast.value]);
  return (
    <>
      {pending.value && <ActionDialog key={pending.value} action={pending.value} />}
      <div aria-live="polite">{toast.value && <p class="toast">{toast.value}</p>}</div>
    </>
  );
}

function ActionDialog({ action }: { action: Action }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const close = () => dialog.current?.close();
  const [values, setValues] = useState(action.fields?.map((field) => field.initial ?? "") ?? []);
  const [loaded, setLoaded] = useState<Resource<string[]>>({ data: action.load ? undefined : values });
  const [result, setResult] = useState<Children>();
  const title = action.title ?? `${action.label} ${action.target}`.trim();
  const call = action.build(...values);
  const [preview, setPreview] = useState<Resource<unknown>>({});
  const listsLosses = action.listsLosses || call.method === "DELETE";
  const [losses, setLosses] = useState<Resource<Loss[]>>({});
  const [isForced, setForced] = useState(false);
  const objection = action.validate?.(...values) || "";
  const canPreview = !!loaded.data && !objection && (action.isComplete?.(...values) ?? true);
  /** Show other losses. Consent to the earlier ones does not cover them. */
  const showLosses = (data: Loss[] | undefined) => (setLosses({ data }), setForced(false));

  useEffect(() => {
    action.load?.().then(
      (data) => (setValues(data), setLoaded({ data })),
      (error: Error) => setLoaded({ error: error.message }),
    );
  }, []);
  useLayoutEffect(() => {
    let isCurrent = true;
    setPreview({});
    showLosses(listsLosses ? undefined : []);
    if (!canPreview) return;
    function fetchEffects() {
      if (listsLosses)
        fetchLosses(call).then(
          (data) => isCurrent && showLosses(data),
          (error: Error) => isCurrent && setLosses({ error: error.message }),
        );
      action.preview?.fetch(call).then(
        (data) => isCurrent && setPreview({ data }),
        (error: Error) => isCurrent && setPreview({ error: error.message }),
      );
    }
    const timer = setTimeout(fetchEffects, values === loaded.data ? 0 : TYPING_PAUSE_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [JSON.stringify(call), canPreview]);

  const { submit, isBusy, error, problem } = useSubmit(async () => {
    await action.verify?.(...values);
    if (action.preview) {
      const current = await action.preview.fetch(call);
      setPreview({ data: current });
      if (!action.preview.isSame(preview.data, current)) throw new Error(PLAN_CHANGED);
    }
    if (listsLosses || isForced) {
      const current = await fetchLosses(call);
      if (!areSameLosses(losses.data ?? [], current)) {
        showLosses(current);
        throw new Error(PLAN_CHANGED);
      }
    }
    const path = isForced ? addForce(call.path) : call.path;
    const reply = await request(call.method, path, call.body ?? {}).catch((error: unknown) => {
      // An edit usually loses nothing, so only the agent's refusal shows that this one does.
      const refusedLosses = findRefusedLosses(error);
      if (!refusedLosses) throw error;
      showLosses(refusedLosses);
      throw new Error("Nothing was done, because this loses an only copy. Give it up to continue.");
    });
    changeCount.value++;
    toast.value = "";
    const shown = action.onDone?.(reply, ...values);
    if (shown) return setResult(shown);
    toast.value ||= `${title}: accepted`;
    close();
  });
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const fields = action.fields ?? [];
  const applies = (index: number) => fields[index]!.isShown?.(...values) ?? true;
  const blame = findBlame(fields, applies, problem);
  const isVisible = (index: number) =>
    applies(index) && (!fields[index]!.isRemedy || blame?.index === index || !!values[index]);
  const forget = () => pending.value === action && (pending.value = null);
  const areLossesAccepted = !!losses.data && (isForced || !losses.data.some((loss) => loss.is_only_copy));
  const hasEffects = !action.preview || (!!preview.data && !action.preview.isFutile?.(preview.data));
  const isReady = canPreview && areLossesAccepted && hasEffects;

  const form = (
    <>
      <p class="muted">{action.description}</p>
      {action.details}
      <Loaded from={loaded}>
        {() =>
          fields.map(
            (field, index) =>
              isVisible(index) && (
                <Input
                  key={index}
                  field={field}
                  obstacle={field.findObstacle?.(...values)}
                  fault={blame?.index === index ? blame.remark : undefined}
                  value={values[index]!}
                  onInput={(next) => setValues(values.map((value, at) => (at === index ? next : value)))}
                />
              ),
          )
        }
      </Loaded>
      {canPreview && !preview.error && (
        <Loaded from={losses}>{(data) => <Losses losses={data} isForced={isForced} onForce={setForced} />}</Loaded>
      )}
      {action.preview && canPreview && <Loaded from={preview}>{(data) => action.preview!.show(data)}</Loaded>}
      <Command text={isForced ? `${call.command} --force` : call.command} />
      <div class={action.preview || action.details ? "column" : "column tight sticky"}>
        <Notice text={objection} />
        <Notice tone="bad" text={blame?.message || error || readOnlyReason.value} />
        <div class="row end">
          <button type="button" disabled={isBusy} onClick={close}>
            {action.dismissLabel ?? "Cancel"}
          </button>
          <button
            class={action.isDestructive ? "danger" : "primary"}
            disabled={isBusy || !!readOnlyReason.value || !isReady}
          >
            {action.confirmLabel ?? action.label}
          </button>
        </div>
      </div>
    </>
  );
  return (
    <dialog
      ref={dialog}
      aria-labelledby="action-title"
      onClose={forget}
      onCancel={(event) => isBusy && event.preventDefault()}
    >
      <form class="column" onSubmit={submit}>
        <h2 id="action-title">{title}</h2>
        {result ?? form}
        {result && (
          <div class="row end">
            <button type="button" class="primary" onClick={close}>
              Close
            </button>
          </div>
        )}
      </form>
    </dialog>
  );
}
