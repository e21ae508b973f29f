/** Warns, in the dialog of a restart, that it does not apply the changed variables. */
import { Notice } from "../components/layout";
import { describePendingChanges } from "../logic/values";
import { useApi } from "../state/resource";

export function KeptVariables({ stack }: { stack: string }) {
  const summary = describePendingChanges(useApi("/v1/stacks/{stack}/env/changes", { stack }).data);
  return <Notice text={summary && `${summary} The tasks keep their old values until the stack is redeployed.`} />;
}
