/** The actions that look for newer images and deploy them. */
import type { DeployReply, UpdateView } from "../api/schema";
import { quote } from "../logic/format";
import { describeVersions } from "../logic/updates";
import type { Action } from "./action";
import { showDeployment } from "./deployments";
import { onStack, pathOf } from "./stacks";
import { WaitingDeployments } from "./WaitingDeployments";

export const checkUpdates = (stack: string): Action => ({
  ...onStack(stack),
  label: "Check now",
  target: `for updates of ${stack}`,
  description: "Ask the registries for newer images. This can take a minute or two, and deploys nothing.",
  build: () => ({ method: "POST", path: pathOf(stack, "/updates/check"), command: `swarmlet update ${stack}` }),
});

export function applyUpdate(update: UpdateView): Action {
  const { stack, services, kind, target } = update;
  const to = kind === "digest" ? kind : target;
  return {
    ...onStack(stack),
    label: "Update",
    target: `${services.join(", ")} of ${stack}`,
    description:
      `Rehearse ${describeVersions(update)} on a copy, and deploy it if it passes. ` +
      "If the rehearsal finds a risk, the deployment is held for approval.",
    details: <WaitingDeployments stack={stack} />,
    build: () => ({
      method: "POST",
      path: pathOf(stack, "/updates"),
      body: { services, to },
      // One service stands for all that move together with it.
      command: `swarmlet update ${stack}.${services[0]} --apply --to ${quote(to)}`,
    }),
    onDone(reply: DeployReply) {
      if (!reply.deployment) throw new Error("Nothing was deployed, because this update is no longer available.");
      showDeployment(stack, reply);
    },
  };
}
