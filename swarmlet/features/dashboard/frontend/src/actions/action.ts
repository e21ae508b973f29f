/** The description of a change that a button can make: its request, its permission and its CLI equivalent. */
import type { ComponentChildren as Children } from "preact";
import type { Permission } from "../api/schema";
import type { Field } from "../components/Input";

export interface Action {
  label: string;
  /** The label of the dialog's button, if it differs. */
  confirmLabel?: string;
  /** The label of the button that closes the dialog, if "Cancel" would be ambiguous. */
  dismissLabel?: string;
  target: string;
  /** The dialog's heading, if the label followed by the target does not read well. */
  title?: string;
  description: Children;
  /** What the user must read before confirming. */
  details?: Children;
  permission: Permission;
  /** The stack in which the permission is needed. Without it, the permission must be cluster-wide. */
  stack?: string;
  /** Why it cannot work now. Its button is then disabled, and says this. */
  obstacle?: string | false;
  isDestructive?: boolean;
  /** The dialog lists what the call loses before it is confirmed. It always does for a DELETE. */
  listsLosses?: boolean;
  fields?: Field[];
  preview?: Preview<any>;
  /** Fetch the initial values of the fields. */
  load?(): Promise<string[]>;
  /** Return why these values cannot work, if so. The dialog shows that, and cannot be confirmed. */
  validate?(...values: string[]): string | false;
  /** Return whether enough has been entered for a dry run. Until then the dialog waits, without an objection. */
  isComplete?(...values: string[]): boolean;
  /** Throw if the target has changed since the dialog opened. */
  verify?(...values: string[]): Promise<void>;
  /** Build the request from the values of the fields. */
  build(...values: string[]): Call;
  /** Handle the response. The dialog stays open to show what this returns, if anything. It may set the toast. */
  onDone?(reply: any, ...values: string[]): Children | void;
}

export interface Call {
  method: "POST" | "PUT" | "PATCH" | "DELETE";
  path: string;
  body?: object;
  command: string;
}

/** The effects of a call. The user confirms them, and nothing is done if they differ by then. */
export interface Preview<T> {
  fetch(call: Call): Promise<T>;
  show(effects: T): Children;
  isSame(confirmed: T, current: T): boolean;
  /** Return whether the call would change nothing. `show` says why, and the dialog cannot be confirmed. */
  isFutile?(effects: T): boolean;
}
