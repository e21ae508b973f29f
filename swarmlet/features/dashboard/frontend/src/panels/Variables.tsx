/** A stack's stored variables, secrets and configs. A value is fetched only on request. */
import { ActionButton } from "../actions/ActionDialog";
import { addVariable, changeVariable, createSecret, pasteVariables, rotateSecret } from "../actions/stacks";
import type { SecretKind, SecretView, VariableView } from "../api/schema";
import { Card, Loaded } from "../components/layout";
import { StoredValue } from "../components/StoredValue";
import { Table, timeColumn } from "../components/Table";
import { Badge, Links } from "../components/values";
import { stackOf } from "../logic/format";
import { matchesStack } from "../logic/permissions";
import { pageUrl } from "../logic/urls";
import { can, changeCount } from "../state/cluster";
import { useApi } from "../state/resource";

export function Variables({ stack, followsGit }: { stack: string; followsGit: boolean }) {
  const source = useApi(can("inspect", stack) && "/v1/stacks/{stack}/source", { stack }).data;
  const sent = Object.keys(source?.variables ?? {});
  const variables = useApi("/v1/stacks/{stack}/env", { stack });
  const actions = (
    <>
      <ActionButton action={pasteVariables(stack, variables.data?.items.length !== 0)} />
      <ActionButton action={addVariable(stack)} />
    </>
  );
  return (
    <>
      <Card title="Variables" actions={actions}>
        <Loaded from={variables}>
          {({ items }) => (
            <Table<VariableView>
              rows={items}
              empty={
                <>
                  No variable is stored. The Compose file can use one as <code>{"${NAME}"}</code>.
                </>
              }
              columns={[
                { title: "Name", value: ({ name }) => name, cell: ({ name }) => <code>{name}</code> },
                {
                  title: "Value",
                  // A value that is shown is hidden again once it may have changed.
                  cell: ({ name }) => <StoredValue key={changeCount.value} stack={stack} name={name} />,
                  wraps: true,
                },
                {
                  title: "Actions",
                  cell: ({ name }) => (
                    <span class="row">
                      <ActionButton action={changeVariable(stack, name, "Edit")} />
                      <ActionButton action={changeVariable(stack, name, "Remove")} />
                    </span>
                  ),
                },
              ]}
            />
          )}
        </Loaded>
        {can("deploy", stack) && (
          <footer class="entry muted">
            <p>
              Changes take effect with the{" "}
              <a href={pageUrl("stacks", stack, followsGit ? "git" : "compose")}>next deploy</a>.
              {sent.length > 0 &&
                ` The last deploy also used ${sent.join(", ")}. A stored variable of the same name replaces such a value.`}
            </p>
          </footer>
        )}
      </Card>
      <Secrets stack={stack} kind="secret" />
      <Secrets stack={stack} kind="config" />
    </>
  );
}

function Secrets({ stack, kind }: { stack: string; kind: SecretKind }) {
  const currentOf = ({ versions }: SecretView) => versions.find((version) => version.is_current);
  const usersOf = ({ versions }: SecretView) => versions.flatMap((version) => version.services);
  const isOwn = (secret: SecretView) =>
    secret.stacks.some((pattern) => matchesStack(pattern, stack)) || usersOf(secret).map(stackOf).includes(stack);
  return (
    <Card
      title={kind === "secret" ? "Secrets" : "Configs"}
      actions={kind === "secret" && <ActionButton action={createSecret(stack)} />}
    >
      <Loaded from={useApi(`/v1/${kind}s`)}>
        {({ items }) => (
          <Table<SecretView>
            rows={items.filter(isOwn)}
            empty={`This stack has no ${kind}s.`}
            columns={[
              { title: "Name", value: ({ name }) => name, cell: ({ name }) => <code>{name}</code> },
              {
                title: "Version",
                cell: (secret) => (currentOf(secret)?.is_lost ? <Badge state="missing" /> : currentOf(secret)?.version),
              },
              timeColumn("Changed", (secret) => currentOf(secret)?.created_at),
              { title: "Mounted by", cell: (secret) => <Links to="services" ids={usersOf(secret)} /> },
              {
                title: "Actions",
                // A stack's own config is part of its files, or a mounted directory.
                cell: ({ name }) =>
                  (kind === "secret" || !name.includes(":")) && (
                    <ActionButton action={rotateSecret(stack, kind, name)} />
                  ),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
