/** The building blocks of a page. */
import { Fragment, type ComponentChildren as Children } from "preact";
import { useEffect, useLayoutEffect, useRef } from "preact/hooks";
import { UNKNOWN } from "../logic/format";
import type { Tone } from "../logic/health";
import { pageUrl } from "../logic/urls";
import type { Resource } from "../state/resource";
import { route } from "../state/route";
import { Command } from "./Command";
import { Badge } from "./values";

interface Section {
  actions?: Children;
  children: Children;
}

export function Page({
  title,
  parent,
  state,
  actions,
  children,
}: Section & { title: string; parent?: Children; state?: string }) {
  useEffect(() => void (document.title = `${title} · swarmlet`), [title]);
  return (
    <>
      <header class="row">
        {parent && <span class="breadcrumb">{parent} /</span>}
        <h1>{title}</h1>
        {state && <Badge state={state} />}
        <div class="row end">{actions}</div>
      </header>
      {children}
    </>
  );
}

export function Card({ title, actions, children }: Section & { title?: string }) {
  return (
    <section class="card" aria-label={title}>
      {title && (
        <header class="row">
          <h2>{title}</h2>
          <div class="row end">{actions}</div>
        </header>
      )}
      {children}
    </section>
  );
}

/** Show the tab that the URL's third segment names, or else the first. */
export function Tabs({ tabs }: { tabs: Record<string, Children> }) {
  const [section = "", id = "", chosen] = route.value.segments;
  const names = Object.keys(tabs).filter((name) => tabs[name]);
  const current = names.find((name) => name.toLowerCase() === chosen) ?? names[0]!;
  const bar = useRef<HTMLElement>(null);
  // On a phone the bar scrolls, and the current tab may be beyond its edge.
  useLayoutEffect(() => {
    const link = bar.current!.querySelector<HTMLElement>("[aria-current=page]")!;
    bar.current!.scrollLeft = link.offsetLeft - (bar.current!.clientWidth - link.clientWidth) / 2;
  }, [current]);
  return (
    <>
      <nav class="tabs" aria-label="Views" ref={bar}>
        {names.map((name) => (
          <a href={pageUrl(section, id, name.toLowerCase())} aria-current={name === current && "page"}>
            {name}
          </a>
        ))}
      </nav>
      <Fragment key={current}>{tabs[current]}</Fragment>
    </>
  );
}

/** Show labelled values. A value of `false` omits its label. */
export function Facts({ facts }: { facts: Record<string, Children> }) {
  const shown = Object.entries(facts).filter(([, value]) => value !== false);
  return (
    <dl class="facts">
      {shown.map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{value === "" ? UNKNOWN : (value ?? UNKNOWN)}</dd>
        </div>
      ))}
    </dl>
  );
}

interface NoticeProps {
  text?: string | (string | undefined)[];
  tone?: Tone;
  /** It describes a state instead of a failed request, so a screen reader does not interrupt for it. */
  isState?: boolean;
}

/** Show the messages that are not empty, if there are any. */
export function Notice({ text, tone = "warn", isState }: NoticeProps) {
  const lines = [...new Set([text].flat())].filter(Boolean);
  if (!lines.length) return null;
  return (
    <div class={`notice ${tone}`} role={tone === "bad" && !isState ? "alert" : undefined}>
      {lines.map((line) => (
        <p>{line}</p>
      ))}
    </div>
  );
}

export function Empty({ children, command = "" }: { children: Children; command?: string }) {
  return (
    <div class="empty">
      <p>{children}</p>
      <Command text={command} />
    </div>
  );
}

/** Show a resource's data, its error, or that it is loading. */
export function Loaded<T>({ from: { data, error }, children }: { from: Resource<T>; children: (data: T) => Children }) {
  return (
    <>
      {error && data && <span class="outdated" hidden />}
      <Notice tone="bad" text={error && data ? `This may be out of date: ${error}` : error} />
      {data
        ? children(data)
        : !error && (
            <p class="empty" aria-busy="true">
              Loading…
            </p>
          )}
    </>
  );
}
