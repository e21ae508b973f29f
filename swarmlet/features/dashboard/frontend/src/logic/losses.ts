import type { Loss } from "../api/schema";

/** Add the query parameter that gives up only copies. */
export const addForce = (path: string) => `${path}${path.includes("?") ? "&" : "?"}force=1`;

/** Return whether two lists lose the same things. Their texts may differ, since sizes change all the time. */
export const areSameLosses = (a: Loss[], b: Loss[]) => describeLosses(a) === describeLosses(b);

const describeLosses = (losses: Loss[]) =>
  JSON.stringify(losses.map(({ kind, subject, is_only_copy }) => [kind, subject, !!is_only_copy]));
