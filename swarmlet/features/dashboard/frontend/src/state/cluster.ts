/** What every page needs to know: the cluster's status, and what the user can change. */
import { computed, effect, signal } from "@preact/signals";
import type { GrantView, Permission, StatusView } from "../api/schema";
import { session } from "../api/session";
import { connection } from "../api/socket";
import { formatClock } from "../logic/format";
import { hasPermission } from "../logic/permissions";
import { watchInto, type Resource } from "./resource";

export const status = signal<Resource<StatusView>>({});
effect(() => {
  status.value = {};
  return session.value.state === "authenticated" ? watchInto("/v1/status", status) : undefined;
});

/** How many changes this tab's dialogs have made. Data that is not watched is out of date after one. */
export const changeCount = signal(0);

/** Why no change can be made now. Empty if changes are possible. */
export const readOnlyReason = computed(() => {
  const { staleSince } = connection.value;
  const { data, error } = status.value;
  if (staleSince) return `Stale since ${formatClock(staleSince)}: the agent does not respond. Reconnecting…`;
  if (error) return `The cluster's status is unknown: ${error}`;
  return data?.leader === null ? `Read-only: ${data.node} has no leader. Changes need a majority of the voters.` : "";
});

export function can(permission: Permission, stack?: string): boolean {
  return (
    session.value.state === "authenticated" &&
    hasPermission(session.value.whoami.grants as GrantView[], permission, stack)
  );
}
