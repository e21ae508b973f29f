/** A stack's Compose source in an editor, beside the plan of deploying it. */
import type { ComponentChildren as Children } from "preact";
import { useMemo, useState } from "preact/hooks";
import { useSubmit } from "../actions/useSubmit";
import { request } from "../api/http";
import type { DeploymentView, FollowView, SourceView, StackView } from "../api/schema";
import { Command } from "../components/Command";
import { Input } from "../components/Input";
import { Card, Loaded, Notice } from "../components/layout";
import { deploymentUrl, findUndoneAttempt } from "../logic/deployments";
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
  /** Newest first. */
  deployments: DeploymentView[];
}

export function Compose(props: Props) {
  const { name, stack } = props;
  const source = useApi(!!stack && SOURCE, { stack: name });
  if (stack && source.status !== 404)
    return <Loaded from={source}>{(data) => <Files {...props} source={data} />}</Loaded>;
  return <Files {...props} />;
}

function Files({ name, stack, follow, deployments, source }: Props & { source?: SourceView }) {
  const deployment = stack?.deployment ?? 0;
  const deployed = useMemo(() => startDraft(source, deployment), [source?.version, deployment]);
  // An edit of a stack that has since been removed is not the beginning of a new one.
  const stored = drafts.value[name];
  const orphan = !stack && stored && "edits" in stored.base ? stored : undefined;
  const kept = orphan ? undefined : stored;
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
  const adopt = (composeFiles: string[], files: Draft["files"]) => setDraft(name, { ...deployed, composeFiles, files });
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
      {orphan && isEdited(orphan) && isEditable && (
        <Offer label="Continue that edit" onClick={() => adopt(orphan.composeFiles, orphan.files)}>
          You were editing an earlier stack of this name, which has been removed.
        </Offer>
      )}
      {!stack && isEditable && <Inheritance name={name} />}
      {!follow && !isEdited(draft) && can("deploy", name) && (
        <UndoneEdit name={name} deployments={deployments} source={source} onLoad={adopt} />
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

const Offer = ({ label, onClick, children }: { label: string; onClick(): void; children: Children }) => (
  <div class="notice warn problem">
    <div>
      <p>{children}</p>
    </div>
    <button onClick={onClick}>{label}</button>
  </div>
);

interface UndoneEditProps {
  name: string;
  deployments: DeploymentView[];
  /** The source that runs now. */
  source?: SourceView;
  onLoad(composeFiles: string[], files: Draft["files"]): void;
}

/** Offer the files of the newest deployment, if the stack does not run them. */
function UndoneEdit({ name, deployments, source, onLoad }: UndoneEditProps) {
  const attempt = findUndoneAttempt(deployments);
  const parameters = { stack: name, deployment: attempt?.number };
  const attempted = useApi(!!attempt && SOURCE, parameters).data;
  const { submit, error } = useSubmit(async () => {
    const path = fillPath(SOURCE, { ...parameters, reveal: attempted!.is_masked ? 1 : undefined });
    const { compose_files, files } = await request<SourceView>("GET", path);
    onLoad(compose_files, files);
  });
  if (!attempt || !attempted || JSON.stringify(attempted.files) === JSON.stringify(source?.files)) return null;
  const outcome = { failed: "has failed", healthy: "was undone" }[attempt.status as string] ?? `was ${attempt.status}`;
  return (
    <>
      <Offer label={`Edit the files of deployment ${attempt.number}`} onClick={submit}>
        <a href={deploymentUrl(attempt)}>Deployment {attempt.number}</a> {outcome}, so its changes are not shown below.
      </Offer>
      <Notice tone="bad" text={error} />
    </>
  );
}

/** Name the variables and volumes with which a new stack begins. A removed stack of its name may have left them. */
function Inheritance({ name }: { name: string }) {
  const variables = useApi("/v1/stacks/{stack}/env", { stack: name }).data?.items ?? [];
  const volumes = useApi("/v1/volumes").data?.items.filter(({ stack }) => stack === name) ?? [];
  const listNames = (items: { name: string }[]) => items.map((item) => item.name).join(", ");
  const sentences = [
    variables.length ? `This stack gets the variables that are stored under its name: ${listNames(variables)}.` : "",
    volumes.length ? `If it mounts ${listNames(volumes)}, it gets the data that is there.` : "",
  ];
  return <Notice tone="neutral" text={sentences} />;
}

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
  const targets = module?.listRouteTargets(draft.composeFiles.map((file) => [file, draft.files[file]!])) ?? [];
  const target = targets.find(({ name }) => name === chosen) ?? targets[0];
  const service = target?.name ?? "";
  const onlyPort = target?.ports.length === 1 ? target.ports[0] : undefined;
  const close = () => setParameter("domain", "");
  const { submit, error } = useSubmit(async () => {
    const { file } = target!;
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
          field={{ label: "Service", options: targets.map(({ name }) => [name, name]) }}
          value={service}
          onInput={(next) => setValues([next, host, port])}
        />
        <Input
          field={{
            label: "Container port",
            kind: "number",
            min: 1,
            max: 65_535,
            placeholder: onlyPort,
            isOptional: !!onlyPort,
          }}
          value={port}
          onInput={(next) => setValues([service, host, next])}
        />
      </div>
      {target?.isDatabase && (
        <Notice text={`${service} looks like a database. A domain forwards HTTP, which a database does not speak.`} />
      )}
      {target && !target.isDatabase && !onlyPort && (
        <p class="muted">
          {service} declares {target.ports.length ? `the ports ${target.ports.join(", ")}` : "no port"}. Enter the port
          on which it serves HTTP.
        </p>
      )}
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
