/** The changes of a stack's stored variables that its tasks do not have yet. */
import { ActionButton } from "../actions/ActionDialog";
import { redeploy, redeployBranch } from "../actions/deployments";
import type { FollowView } from "../api/schema";
import { describePendingChanges } from "../logic/values";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";

export function PendingVariables({ stack, follow }: { stack: string; follow?: FollowView }) {
  const summary = describePendingChanges(useApi("/v1/stacks/{stack}/env/changes", { stack }).data);
  const source = useApi(!!summary && !follow && can("inspect", stack) && "/v1/stacks/{stack}/source", { stack });
  if (!summary) return null;
  // A preview is deployed by the pushes to its pull request.
  const action = follow ? follow.source === stack && redeployBranch(stack) : redeploy(stack, source);
  return (
    <section class="notice warn problem" aria-label="Changes of variables">
      <div>
        <p>{summary}</p>
      </div>
      {action && (
        <ActionButton action={{ ...action, label: "Deploy the changes", title: `Redeploy ${stack}` }} primary />
      )}
    </section>
  );
}
