/** What the user needs to open an application after its deployment: its addresses and its generated passwords. */
import { Card, Facts } from "../components/layout";
import { StoredValue } from "../components/StoredValue";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";
import { Endpoints } from "./Services";

export function Access({ stack }: { stack: string }) {
  const services = useApi("/v1/stacks/{stack}", { stack }).data?.services;
  const ingress = useApi("/v1/ingress").data;
  const variables = useApi(can("deploy", stack) && "/v1/stacks/{stack}/env", { stack }).data?.items ?? [];
  if (!services) return null;
  const generated = variables.filter(({ is_generated }) => is_generated);
  const values = generated.map(({ name }) => [name, <StoredValue key={name} stack={stack} name={name} />]);
  const address = <Endpoints services={services} ingress={ingress} empty="No public address" />;
  return (
    <Card title="Access">
      <Facts facts={{ Address: address, ...Object.fromEntries(values) }} />
    </Card>
  );
}
