/** Inline representations of single values. */
import { signal } from "@preact/signals";
import { formatDate, formatDuration, formatRelative, shortenImage, UNKNOWN } from "../logic/format";
import { toneOf } from "../logic/health";
import { pageUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { showsExactTimes } from "../state/times";

export const now = signal(Date.now() / 1000);
setInterval(() => (now.value = Date.now() / 1000), 5000);

export function Badge({ state, count }: { state: string; count?: number }) {
  return <span class={`badge ${toneOf(state)}`}>{count ? `${count} ${state}` : state}</span>;
}

export function Time({ at }: { at?: number | null }) {
  if (!at) return <>{UNKNOWN}</>;
  const [exact, relative] = [formatDate(at), formatRelative(at, now.value)];
  return showsExactTimes.value ? <time title={relative}>{exact}</time> : <time title={exact}>{relative}</time>;
}

/** Show the time between two Unix times. While `to` is 0, it keeps growing. */
export function Elapsed({ from, to }: { from: number; to: number }) {
  const seconds = Math.max(1, Math.round((to || now.value) - from));
  return <>{formatDuration(seconds)}</>;
}

/** Link to an object's page. Node pages need cluster-wide permission. */
export function Link({ to, id, text = id }: { to: string; id: string; text?: string }) {
  if (!id || (to === "nodes" && !can("read"))) return <>{text || UNKNOWN}</>;
  return <a href={pageUrl(to, id)}>{text}</a>;
}

export function Links({ to, ids }: { to: string; ids: string[] }) {
  return <span class="row">{ids.length ? ids.map((id) => <Link to={to} id={id} />) : UNKNOWN}</span>;
}

/** Link to another site. Anything but an HTTP URL is shown as text. */
export function ExternalLink({ url = "", text }: { url?: string; text: string }) {
  if (!/^https?:\/\//.test(url)) return <span>{text}</span>;
  return (
    <a class="external" href={url} target="_blank" rel="noreferrer">
      {text}
    </a>
  );
}

export const ImageName = ({ image }: { image: string }) => <code title={image}>{shortenImage(image)}</code>;

export function Bar({ share, tone }: { share: number; tone: string }) {
  return (
    <span class={`bar ${tone}`}>
      <span style={{ width: `${Math.min(1, share || 0) * 100}%` }} />
    </span>
  );
}

/** Show the use of a resource, against its limit if there is one. */
export function Usage({
  used,
  limit,
  format,
}: {
  used: number | null;
  limit: number | null;
  format: (value: number | null) => string;
}) {
  if (!limit) return <>{format(used)}</>;
  const share = (used ?? 0) / limit;
  return (
    <span class="usage">
      <span>
        {format(used)} <span class="muted">/ {format(limit)}</span>
      </span>
      <Bar share={share} tone={share > 0.9 ? "bad" : share > 0.75 ? "warn" : "busy"} />
    </span>
  );
}

/** Show a message of the API, with its `quoted` parts and its 'swarmlet' commands as code. */
export function Prose({ text = "" }: { text?: string }) {
  const parts = text.split(/(`[^`]+`|'swarmlet [^']+')/);
  return <>{parts.map((part, index) => (index % 2 ? <code class="chip">{part.slice(1, -1)}</code> : part))}</>;
}
