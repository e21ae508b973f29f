/** Orders and describes the updates of images. The cluster makes every decision about them. */
import type { UpdateStatus, UpdateView } from "../api/schema";
import { UNKNOWN } from "./format";

const FIXES_SHOWN_MAX = 2;
const RANKS: Record<UpdateStatus, number> = {
  held: 0,
  deploying: 1,
  available: 2,
  scheduled: 2,
  failed: 3,
  skipped: 3,
  unknown: 3,
  done: 4,
};

/** Sort updates by status, with the held ones first and the applied ones last. */
export const sortUpdates = (updates: UpdateView[]) => [...updates].sort((a, b) => RANKS[a.status] - RANKS[b.status]);

/** Return whether to offer an update. One that has a waiting or running deployment is continued from there. */
export const isOffered = ({ can_apply, status }: UpdateView) => can_apply && !["held", "deploying"].includes(status);

export function describeVersions({ current, target, kind }: UpdateView): string {
  if (kind === "digest") return `${current} → new digest`;
  return target ? `${current} → ${target}` : current || UNKNOWN;
}

/** Name the vulnerabilities that an update removes. "None" is said only if both images were scanned. */
export function describeFixes({ fixes, is_scanning, status }: UpdateView): string {
  // A deployment records only the fixes that were known, and not whether its images had been scanned.
  if (!fixes && (status === "done" || status === "unknown")) return UNKNOWN;
  if (!fixes) return is_scanning ? "scanning" : "not scanned";
  const shown = fixes.slice(0, FIXES_SHOWN_MAX).join(", ") || "none";
  return fixes.length > FIXES_SHOWN_MAX ? `${shown} and ${fixes.length - FIXES_SHOWN_MAX} more` : shown;
}
