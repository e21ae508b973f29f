/** A stack's Compose source in an editor, beside the plan of deploying it. */
import type { ComponentChildren as Children } from "preact";
import { useMemo, useState } from "preact/hooks";
import { useSubmit } from "../actions/useSubmit";
import { request } from "../api/http";
import type { FollowView, SourceView, StackView } from "../api/schema";
import { Command } from "../components/Command";
import { Input } from "../components/Input";
import { Card, Loaded, Notice } from "../components/layout";
import { quote } from "../logic/format";
import type { Remark } from "../logic/remarks";
import { fillPath, pageUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { drafts, isEdited, setDraft, startDraft, type Draft } from "../state/drafts";
import { useApi } from "../state/resource";
import { getParameter, setParameter } from "../state/route";
import { Editor, useEditorModule } from "./Editor";
import { CommitLink } from "./Git";
import { Release } from "./Release";

const EXAMPLE = 'services:\n  web:\n    image: nginx:1.27\n    ports: ["8080:80"]\n    deploy:\n      replicas: 2\n';
const SOURCE = "/v1/stacks/{stack}/source";

interface Props {
  name: string;
  /** Absent before the first deploy. */
  stack?: StackView;
  follow?: FollowView;
}

export function Compose(props: Props) {
  const { name, stack } = props;
  const source = useApi(!!stack && SOURCE, { stack: name });
  if (stack && source.status !== 404)
    return <Loaded from={source}>{(data) => <Files {...props} source={data} />}</Loaded>;
  return <Files {...props} />;
}

function Files({ name, stack, follow, source }: Props & { source?: SourceView }) {
  const deployment = stack?.deployment ?? 0;
  const deployed = useMemo(() => startDraft(source, deployment), [source?.version, deployment]);
  const kept = drafts.value[name];
  const isOutdated = !!kept && JSON.stringify(kept.base) !== JSON.stringify(deployed.base);
  const draft = kept && !follow && (isEdited(kept) || !isOutdated) ? kept : deployed;
  const isMasked = draft === deployed && !!source?.is_masked;
  const isEditable = can("deploy", name) && !follow && !isMasked;

  const names = Object.keys(draft.files);
  const file = names.includes(getParameter("file")) ? getParameter("file") : draft.composeFiles[0]!;
  const [remarks, setRemarks] = useState<Remark[]>([]);
  function edit(filename: string, text: string) {
    // The editor has only one kind of line break.
    if (text !== draft.files[filename]!.replace(/\r\n?/g, "\n"))
      setDraft(name, { ...draft, sentAs: undefined, files: { ...draft.files, [filename]: text } });
  }
  const reveal = useSubmit(async () => {
    setDraft(
      name,
      startDraft(await request<SourceView>("GET", fillPath(SOURCE, { stack: name, reveal: 1 })), deployment),
    );
  });

  const actions = (
    <>
      {isEdited(draft) && <span class="badge warn">edited</span>}
      {isEdited(draft) && <button onClick={() => setDraft(name)}>Discard changes</button>}
      {draft === kept && !isEdited(draft) && source?.is_masked && (
        <button onClick={() => setDraft(name)}>Hide credentials</button>
      )}
      {isEditable && !draft.files[file] && <button onClick={() => edit(file, EXAMPLE)}>Insert an example</button>}
      {isEditable && !!draft.files[file] && <button onClick={() => setParameter("domain", "1")}>Add a domain</button>}
      {isMasked && !follow && can("read-secrets", name) && (
        <button class="primary" onClick={reveal.submit}>
          Reveal and edit
        </button>
      )}
    </>
  );
  return (
    <>
      {follow && (
        <Explanation>
          This stack is connected to Git, so change it there. It was deployed from{" "}
          <CommitLink stack={name} repository={follow.repository} /> of{" "}
          <a href={pageUrl("stacks", name, "git")}>its branch</a>.
        </Explanation>
      )}
      {isMasked && !follow && (
        <Explanation>
          Values that look like credentials are hidden in these files, so editing them needs the permission{" "}
          <code>read-secrets</code>. Move them to <a href={pageUrl("stacks", name, "variables")}>variables</a> to let
          every deployer edit the files.
        </Explanation>
      )}
      {stack && !source && !follow && (
        <Notice text="This stack has no source: it is a preview or was restored, or its files are too large. A file that you deploy here replaces all its services." />
      )}
      {isOutdated && draft === kept && (
        <Notice text="Somebody has deployed this stack since you began to edit. Copy your changes, discard them, and make them again in the new source." />
      )}
      <Notice tone="bad" text={reveal.error} />
      <div class={isEditable ? "split" : "column"}>
        <Card title="Compose source" actions={actions}>
          {isEditable && getParameter("domain") && <DomainForm draft={draft} onEdit={edit} />}
          {names.length > 1 && (
            <nav class="tabs files" aria-label="Files">
              {names.map((other) => (
                <button aria-current={other === file && "page"} onClick={() => setParameter("file", other)}>
                  {other}
                  {remarks.some((remark) => remark.file === other && remark.severity === "error") && " ⚠"}
                </button>
              ))}
            </nav>
          )}
          <Editor
            key={file}
            label="Compose file"
            text={draft.files[file]!}
            remarks={remarks.filter((remark) => remark.file === file)}
            onChange={isEditable ? (text) => edit(file, text) : undefined}
          />
          {isEditable && <Footnotes name={name} source={source} />}
        </Card>
        {isEditable && <Release stack={name} exists={!!stack} draft={draft} onRemarks={setRemarks} />}
      </div>
    </>
  );
}

const Explanation = ({ children }: { children: Children }) => <p class="notice neutral">{children}</p>;

function Footnotes({ name, source }: { name: string; source?: SourceView }) {
  const kept = [
    ...(source?.kept_paths ?? []),
    ...(source?.kept_builds ?? []).map((service) => `the build of ${service}`),
  ];
  return (
    <footer class="entry column tight muted">
      {kept.length > 0 && (
        <p>
          Kept as last deployed: {kept.join(", ")}. To change them, run <code>swarmlet deploy</code> in the project.
        </p>
      )}
      {source && (
        <>
          <p>A later deploy from a computer replaces your edits, unless they are copied there first:</p>
          {source.compose_files.map((file) => (
            <Command text={`swarmlet history ${name} --source --reveal --file ${quote(file)}`} />
          ))}
        </>
      )}
      <small>Tab indents. Escape and then Tab leaves the editor.</small>
    </footer>
  );
}

function DomainForm({ draft, onEdit }: { draft: Draft; onEdit(file: string, text: string): void }) {
  const module = useEditorModule().data;
  const [[chosen, host, port], setValues] = useState<[string, string, string]>(["", "", ""]);
  const fileOf = new Map(
    [...draft.composeFiles]
      .reverse()
      .flatMap((file) => module?.listServices(draft.files[file]!).map((service) => [service, file] as const) ?? []),
  );
  const service = fileOf.has(chosen) ? chosen : ([...fileOf.keys()][0] ?? "");
  const close = () => setParameter("domain", "");
  const { submit, error } = useSubmit(async () => {
    const file = fileOf.get(service)!;
    onEdit(
      file,
      module!.addRoute(draft.files[file]!.replace(/\r\n?/g, "\n"), service, host.trim(), Number(port) || null),
    );
    setParameter("file", file);
    close();
  });
  return (
    <form class="entry column tight form" aria-label="Add a domain" onSubmit={submit}>
      <div class="fields">
        <Input
          field={{ label: "Host name", placeholder: "shop.example.org" }}
          value={host}
          onInput={(next) => setValues([service, next, port])}
        />
        <Input
          field={{ label: "Service", options: [...fileOf.keys()].map((name) => [name, name]) }}
          value={service}
          onInput={(next) => setValues([next, host, port])}
        />
        <Input
          field={{ label: "Container port", kind: "number", min: 1, placeholder: "automatic", isOptional: true }}
          value={port}
          onInput={(next) => setValues([service, host, next])}
        />
      </div>
      <Notice tone="bad" text={error} />
      <div class="row">
        <p class="muted">
          Then deploy, and point the name at the <a href="#/ingress">cluster's addresses</a>.
        </p>
        <div class="row end">
          <button type="button" onClick={close}>
            Cancel
          </button>
          <button class="primary" disabled={!service}>
            Add to the file
          </button>
        </div>
      </div>
    </form>
  );
}
