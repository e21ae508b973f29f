/** What the loss of one server would do to a stack. A clone has no prediction. */
import { Card } from "../components/layout";
import { Prose } from "../components/values";
import { useApi } from "../state/resource";

export function ServerLoss({ stack }: { stack: string }) {
  const view = useApi("/v1/server-losses").data?.items.find((item) => item.stack === stack);
  if (!view) return null;
  return (
    <Card title="Loss of a server">
      <div class="entry column tight">
        <p>{view.summary}</p>
        {view.servers.slice(1).map((server) => (
          <p class="muted">{server.summary}</p>
        ))}
        {view.next_step && (
          <p>
            <Prose text={view.next_step} />
          </p>
        )}
      </div>
    </Card>
  );
}
