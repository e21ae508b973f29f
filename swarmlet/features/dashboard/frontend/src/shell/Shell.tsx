/** The navigation and the banners around the current page. */
import { useEffect, useErrorBoundary, useLayoutEffect, useState } from "preact/hooks";
import { ActionHost } from "../actions/ActionDialog";
import { useSubmit } from "../actions/useSubmit";
import { logout } from "../api/session";
import { connection } from "../api/socket";
import { Empty, Notice, Page } from "../components/layout";
import { can, readOnlyReason, status } from "../state/cluster";
import { useApi } from "../state/resource";
import { route } from "../state/route";
import { theme, toggleTheme } from "../state/theme";
import { showsExactTimes, toggleExactTimes } from "../state/times";
import { ICONS, SECTIONS } from "./sections";

const focusMain = () => document.querySelector("main")?.focus({ preventScroll: true });

export function Shell({ user }: { user: string }) {
  const [path = "", id] = route.value.segments;
  useEffect(() => {
    addEventListener("keydown", focusSearch);
    return () => removeEventListener("keydown", focusSearch);
  }, []);
  useLayoutEffect(() => {
    focusMain();
    scrollTo(0, 0);
  }, [path, id]);
  return (
    <div class={connection.value.staleSince ? "shell stale" : "shell"}>
      <Sidebar user={user} current={SECTIONS.find((section) => section.path === path)?.parent ?? path} />
      <main class="column" tabIndex={-1}>
        <div class="banner">
          <Notice tone="bad" text={readOnlyReason.value} />
        </div>
        <CurrentPage key={`${path}/${id}`} path={path} id={id} />
        <ActionHost />
      </main>
    </div>
  );
}

function CurrentPage({ path, id }: { path: string; id?: string }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  const { page: List, detail: Detail } = SECTIONS.find((section) => section.path === path) ?? {};
  if (error) return <Notice tone="bad" text={`This page failed (${error}). If the cluster was upgraded, reload it.`} />;
  if (id && Detail) return <Detail id={id} />;
  return List ? (
    <List />
  ) : (
    <Page title="Not found">
      <Empty>There is no page at this address.</Empty>
    </Page>
  );
}

function Sidebar({ user, current }: { user: string; current: string }) {
  const cluster = status.value.data;
  const firing = useApi("/v1/alerts").data?.items.filter((incident) => incident.state === "firing").length;
  const { submit, error } = useSubmit(logout);
  const { live } = connection.value;
  // On a phone the navigation is a menu, which closes when a page is chosen.
  const [isOpen, setOpen] = useState(false);
  useEffect(() => setOpen(false), [route.value]);
  return (
    <aside
      class={isOpen ? "sidebar column open" : "sidebar column"}
      onKeyDown={({ key }) => key === "Escape" && setOpen(false)}
    >
      <button class="skip" onClick={focusMain}>
        Skip to content
      </button>
      <a class="brand" href="#/">
        <img src="icon.svg" alt="" width={28} />
        <span>
          {cluster?.cluster ?? "swarmlet"}
          <small>via {cluster?.node ?? "…"}</small>
        </span>
      </a>
      <span class={`connection badge ${live ? "good" : "warn"}`}>{live ? "Live" : "Connecting"}</span>
      <button class="menu" aria-expanded={isOpen} aria-controls="sections" onClick={() => setOpen(!isOpen)}>
        <svg viewBox="0 0 24 24" aria-hidden="true">
          <path d={isOpen ? "m5 5 14 14M19 5 5 19" : "M3 6h18M3 12h18M3 18h18"} />
        </svg>
        Menu
        {!isOpen && !!firing && <span class="badge bad">{firing}</span>}
      </button>
      <nav id="sections" aria-label="Sections" onClick={() => setOpen(false)}>
        {SECTIONS.map(
          ({ path, title, needs }) =>
            title &&
            (!needs || can(...needs)) && (
              <a href={`#/${path}`} aria-current={path === current && "page"}>
                <svg viewBox="0 0 24 24" aria-hidden="true">
                  <path d={ICONS[title]} />
                </svg>
                {title}
                {title === "Alerts" && !!firing && <span class="badge bad">{firing}</span>}
              </a>
            ),
        )}
      </nav>
      <footer class="column tight">
        <small>{user}</small>
        <div class="row">
          <button class="quiet" onClick={toggleTheme}>
            {theme.value === "dark" ? "Light" : "Dark"} theme
          </button>
          <button class="quiet" onClick={toggleExactTimes}>
            {showsExactTimes.value ? "Relative" : "Exact"} times
          </button>
          <button class="quiet" onClick={submit}>
            Log out
          </button>
        </div>
        <Notice tone="bad" text={error} />
        <small>
          <a href="licenses.txt">{cluster?.version} · Licences</a>
        </small>
      </footer>
    </aside>
  );
}

function focusSearch(event: KeyboardEvent): void {
  const search = document.querySelector<HTMLElement>("input[type=search]");
  if (event.key !== "/" || !search || (event.target as Element).matches("input, textarea, select, .editor *")) return;
  event.preventDefault();
  search.focus();
}
