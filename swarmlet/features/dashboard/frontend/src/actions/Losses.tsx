/** What a destructive call loses, as the agent has computed it. */
import { ApiError, request } from "../api/http";
import type { Loss } from "../api/schema";
import { Input } from "../components/Input";
import { addForce } from "../logic/losses";
import type { Call } from "./action";

/** Return the result of a call's dry run. It is forced, since the agent would otherwise refuse an only copy. */
export const fetchDryRun = <T,>({ method, path, body }: Call) =>
  request<T>(method, addForce(path.replace("/v1/", "/v1/dry-run/")), body ?? {});

export const fetchLosses = async (call: Call) => (await fetchDryRun<{ lost?: Loss[] }>(call)).lost ?? [];

/** Return the losses because of which the agent has refused a call, if that was the cause. */
export const findRefusedLosses = (error: unknown) => (error instanceof ApiError && error.problem.lost) || undefined;

interface Props {
  losses: Loss[];
  isForced: boolean;
  onForce(isForced: boolean): void;
}

export const Losses = ({ losses, isForced, onForce }: Props) => (
  <>
    {losses.map(({ kind, subject, text, is_only_copy }) => (
      <div key={`${kind} ${subject}`} class={`notice loss ${is_only_copy ? "bad" : "neutral"}`}>
        <p>
          {is_only_copy && <strong>Only copy: </strong>}
          {text}
        </p>
      </div>
    ))}
    {losses.some((loss) => loss.is_only_copy) && (
      <Input
        field={{ label: "Give up the only copy", kind: "checkbox" }}
        value={isForced ? "1" : ""}
        onInput={(value) => onForce(!!value)}
      />
    )}
  </>
);
