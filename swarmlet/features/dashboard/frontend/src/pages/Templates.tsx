/** The gallery of templates, and one template. Their texts are untrusted, and are shown only as text. */
import { useState } from "preact/hooks";
import { useSubmit } from "../actions/useSubmit";
import type { TemplateView } from "../api/schema";
import { Command } from "../components/Command";
import { Search } from "../components/controls";
import { Input } from "../components/Input";
import { Card, Empty, Facts, Notice, Page } from "../components/layout";
import { ExternalLink, Link } from "../components/values";
import { formatCount } from "../logic/format";
import { ANY_STACK } from "../logic/permissions";
import { searchTemplates } from "../logic/templates";
import { stripEscapes } from "../logic/text";
import { repositoryUrl } from "../logic/urls";
import { Commit } from "../panels/Git";
import { Installation } from "../panels/Installation";
import { catalogue, loadCatalogue, type Catalogue } from "../state/catalogue";
import { can } from "../state/cluster";
import { getParameter } from "../state/route";

const PAGE_CARDS = 48;
const TAGS_SHOWN_MAX = 4;

export function TemplatesPage() {
  const loaded = catalogue.value;
  const actions = loaded && (
    <>
      <Search label="Search" />
      <button onClick={() => (catalogue.value = undefined)}>Other catalogue</button>
    </>
  );
  return (
    <Page title="Templates" actions={actions}>
      {loaded ? <Gallery {...loaded} /> : <CatalogueForm />}
    </Page>
  );
}

function CatalogueForm() {
  const [source, setSource] = useState("");
  const { submit, isBusy, error } = useSubmit(() => loadCatalogue(source.trim()));
  if (!can("deploy", ANY_STACK)) return <Empty>Templates need the permission deploy.</Empty>;
  return (
    <Card title="Install a known application">
      <form class="entry column narrow" onSubmit={submit}>
        <p class="muted">
          A template becomes an ordinary stack, with generated passwords and a domain. By default, the node fetches the
          catalogues of Coolify and Dokploy from github.com. swarmlet does not maintain or vet their templates.
        </p>
        <Input
          field={{
            label: "Another catalogue (optional)",
            placeholder: "https://git.example.org/team/templates.git",
            hint: "A public Git repository in either format.",
            isOptional: true,
          }}
          value={source}
          onInput={setSource}
        />
        <Command text="swarmlet template search" />
        <Notice tone="bad" text={error} />
        <div class="row">
          <button class="primary" disabled={isBusy}>
            {isBusy ? "Fetching…" : "Fetch the templates"}
          </button>
        </div>
      </form>
    </Card>
  );
}

function Gallery({ templates, warnings }: Catalogue) {
  const [shownCount, setShownCount] = useState(PAGE_CARDS);
  const matches = searchTemplates(templates, getParameter("q"));
  return (
    <>
      <Notice text={warnings} />
      <p class="muted" role="status">
        {formatCount(matches.length, "template")}
      </p>
      <div class="cards">
        {matches.slice(0, shownCount).map(({ id, name, format, description, tags }) => (
          <section key={id} class="card entry column tight" aria-label={id}>
            <div class="row">
              <h2>
                <Link to="templates" id={id} text={stripEscapes(name)} />
              </h2>
              <span class="row end muted">{format}</span>
            </div>
            <p class="excerpt">{stripEscapes(description)}</p>
            <small>{stripEscapes(tags.slice(0, TAGS_SHOWN_MAX).join(" · "))}</small>
          </section>
        ))}
      </div>
      {matches.length > shownCount && <button onClick={() => setShownCount(shownCount + PAGE_CARDS)}>Show more</button>}
    </>
  );
}

export function TemplatePage({ id }: { id: string }) {
  const loaded = catalogue.value;
  const template = loaded?.templates.find((other) => other.id === id);
  return (
    <Page title={stripEscapes(template?.name ?? id)} parent={<a href="#/templates">Templates</a>}>
      {!loaded && <CatalogueForm />}
      {loaded && !template && <Empty>The catalogue has no such template.</Empty>}
      {loaded && template && (
        <>
          <About template={template} />
          <Installation template={template} source={loaded.source} />
        </>
      )}
    </Page>
  );
}

const About = ({ template: { description, source, commit, licence, documentation } }: { template: TemplateView }) => (
  <Card>
    {description && <p class="entry">{stripEscapes(description)}</p>}
    <Facts
      facts={{
        Origin: <ExternalLink url={repositoryUrl(source)} text={source} />,
        Commit: <Commit commit={commit} repository={source} />,
        "Licence of the template": stripEscapes(licence) || "none stated",
        Documentation: !!documentation && <ExternalLink url={documentation} text={stripEscapes(documentation)} />,
      }}
    />
  </Card>
);
