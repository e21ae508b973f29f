/** Warns, in a dialog that creates a deployment, of the waiting ones that it would replace. */
import { Notice } from "../components/layout";
import { describeRequester, isWaiting } from "../logic/deployments";
import { useApi } from "../state/resource";

/** A deploy's plan has this warning itself, so only a dialog without one needs it. */
export function WaitingDeployments({ stack }: { stack: string }) {
  const deployments = useApi("/v1/stacks/{stack}/deployments", { stack }).data?.items ?? [];
  const waiting = deployments.filter(({ status, is_only_rehearsal }) => isWaiting(status) && !is_only_rehearsal);
  const sentences = waiting.map(
    (deployment) =>
      `Deployment ${deployment.number}, requested by ${describeRequester(deployment)}, is ${deployment.status}. ` +
      "A newer deployment replaces it, and may lack its changes.",
  );
  return <Notice text={sentences} />;
}
