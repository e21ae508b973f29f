/** Whether times are shown as dates instead of relative to now. A tooltip would need a mouse. */
import { signal } from "@preact/signals";

const KEY = "swarmlet.exact-times";

export const showsExactTimes = signal(!!localStorage.getItem(KEY));

export function toggleExactTimes(): void {
  showsExactTimes.value = !showsExactTimes.value;
  localStorage.setItem(KEY, showsExactTimes.value ? "1" : "");
}
