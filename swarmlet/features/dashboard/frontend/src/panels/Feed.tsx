/** The activity feed, newest first and grouped by day. */
import { useState } from "preact/hooks";
import type { ActivityView } from "../api/schema";
import { Empty, Loaded } from "../components/layout";
import { Link } from "../components/values";
import { formatClock, formatZone } from "../logic/format";
import { useApi } from "../state/resource";

const PAGE_ENTRIES = 100;
const dayOf = ({ at }: ActivityView) =>
  `${new Date(at * 1000).toLocaleDateString("en", { weekday: "long", month: "long", day: "numeric" })} (${formatZone(at)})`;

interface Props {
  stack?: string;
  /** Show only this many, without a button for more. */
  limit?: number;
  matches?(entry: ActivityView): boolean;
}

export function Feed({ stack, limit, matches = () => true }: Props) {
  const [count, setCount] = useState(limit ?? PAGE_ENTRIES);
  return (
    <Loaded from={useApi("/v1/activity", { stack })}>
      {({ items }) => {
        const found = items.filter(matches).reverse();
        if (!found.length)
          return <Empty>{items.length ? "No event matches." : "Nothing has happened in the last 30 days."}</Empty>;
        return (
          <div class="feed">
            {found.slice(0, count).map((entry, index) => (
              <>
                {(index === 0 || dayOf(entry) !== dayOf(found[index - 1]!)) && <p class="day">{dayOf(entry)}</p>}
                <div class={`event ${entry.is_failure ? "bad" : "neutral"}`}>
                  <time class="muted">{formatClock(entry.at)}</time>
                  <span class={`badge ${entry.is_failure ? "bad" : "neutral"}`}>{entry.kind}</span>
                  <p>{entry.text}</p>
                  {!stack && entry.stack && <Link to="stacks" id={entry.stack} />}
                </div>
              </>
            ))}
            {!limit && found.length > count && (
              <button onClick={() => setCount(count + PAGE_ENTRIES)}>Show earlier events</button>
            )}
          </div>
        );
      }}
    </Loaded>
  );
}
