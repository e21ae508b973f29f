/** Ingress routes, their certificates, and the addresses that serve them. */
import { ActionButton } from "../actions/ActionDialog";
import { changeAcmeContact, enableAcme } from "../actions/cluster";
import type { CertificateView, DnsNameView, IngressNodeView, IngressRouteView, IngressView } from "../api/schema";
import { Search } from "../components/controls";
import { Card, Loaded, Page } from "../components/layout";
import { badgeColumn, linkColumn, Table, timeColumn } from "../components/Table";
import { ExternalLink, Prose } from "../components/values";
import { routeUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";

export function IngressPage() {
  return (
    <Page title="Ingress" actions={<Search label="Filter" />}>
      <Loaded from={useApi("/v1/ingress")}>
        {(ingress) => (
          <>
            <Card title="Routes">
              <Table<IngressRouteView>
                rows={ingress.routes}
                empty={
                  <>
                    There are no routes. Open a <a href="#/stacks">stack</a> and add a domain, or write{" "}
                    <code>x-swarmlet.ingress</code> in its Compose file.
                  </>
                }
                columns={[
                  {
                    title: "Route",
                    value: (route) => route.host + route.path,
                    cell: (route) => <ExternalLink url={routeUrl(route, ingress)} text={route.host + route.path} />,
                  },
                  linkColumn("Service", "services", (route) => route.service),
                  badgeColumn("Backends", ({ ready, desired }) =>
                    !desired ? "stopped" : !ready ? "unavailable" : ready < desired ? "degraded" : "ready",
                  ),
                  { title: "Target", value: describeTarget, wraps: true },
                  { title: "Plain HTTP", value: (route) => route.http },
                ]}
              />
            </Card>
            {can("read") && <Certificates />}
            <Addresses ingress={ingress} />
            {!!ingress.dns_names?.length && <DnsNames names={ingress.dns_names} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function describeTarget({ denied, redirect, port }: IngressRouteView): string {
  if (denied) return "denied";
  return redirect ? `redirect to ${redirect}` : `port ${port}`;
}

function certificateHealth({ valid_until, problem, is_trusted }: CertificateView): string {
  if (valid_until && valid_until < Date.now() / 1000) return "expired";
  if (is_trusted === false) return "not trusted";
  if (problem) return "warning";
  return is_trusted ? "trusted" : "depends on issuer";
}

function Certificates() {
  const settings = useApi(can("administer") && "/v1/settings").data?.items ?? [];
  const contact = settings.find(({ key }) => key === "ingress.acme.email");
  const hasOwnCa = settings.some(({ key, is_set }) => key === "ingress.acme.directory" && is_set);
  const certificates = useApi("/v1/certificates");
  const items = certificates.data?.items ?? [];
  const hasOnlyPrivateNames = items.length > 0 && !items.some(({ is_public }) => is_public);
  const obstacle =
    hasOnlyPrivateNames && !hasOwnCa && "Let's Encrypt certifies only public domain names, and no route has one.";
  const email = contact?.is_set && contact.value.replaceAll('"', "");
  const actions = email ? (
    <>
      <span class="muted">ACME is enabled, for {email}</span>
      <ActionButton action={changeAcmeContact(email)} />
    </>
  ) : (
    contact && <ActionButton action={{ ...enableAcme, obstacle }} primary />
  );
  return (
    <Card title="Certificates" actions={actions}>
      <Loaded from={certificates}>
        {({ items }) => (
          <Table<CertificateView>
            rows={items}
            empty="Each route's host gets a certificate automatically."
            columns={[
              { title: "Host", value: (certificate) => certificate.host },
              badgeColumn("Status", certificateHealth),
              { title: "Source", value: ({ source, issuer }) => (issuer ? `${source} (${issuer})` : source) },
              timeColumn("Expires", (certificate) => certificate.valid_until),
              timeColumn("Renewal", (certificate) => certificate.renewal_at),
              {
                title: "Trust",
                value: ({ trust, problem }) => `${trust} ${problem}`,
                cell: ({ trust, problem }) => (
                  <>
                    {trust}
                    <small>
                      <Prose text={problem} />
                    </small>
                  </>
                ),
                wraps: true,
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function DnsNames({ names }: { names: DnsNameView[] }) {
  return (
    <Card title="DNS records">
      <Table<DnsNameView>
        rows={names}
        empty="No name is in ingress.dns_hosts."
        columns={[
          { title: "Name", value: (row) => row.name },
          { title: "Addresses", value: (row) => row.addresses.join(", "), wraps: true },
          { title: "Problem or note", value: (row) => row.problem || row.note, wraps: true },
        ]}
      />
    </Card>
  );
}

function addressHealth({ node, is_up, problems }: IngressNodeView): string {
  if (!node) return "unavailable";
  if (!is_up) return "down";
  return problems.length ? "warning" : "ready";
}

function Addresses({ ingress }: { ingress: IngressView }) {
  const floating = ingress.vips.map(({ address, holder, problems }) => ({
    address: `${address} (floating)`,
    node: holder ?? "",
    is_up: true,
    problems: Object.entries(problems).map((entry) => entry.join(": ")),
  }));
  return (
    <Card title="Addresses">
      <Table<IngressNodeView>
        rows={[...floating, ...ingress.nodes]}
        empty="No node serves ingress traffic."
        columns={[
          { title: "Address", value: (row) => row.address || null },
          linkColumn("Node", "nodes", (row) => row.node),
          badgeColumn("Status", addressHealth),
          { title: "Problem", value: (row) => row.problems.join("; "), wraps: true },
        ]}
      />
    </Card>
  );
}
