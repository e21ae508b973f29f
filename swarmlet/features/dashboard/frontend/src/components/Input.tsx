/** A labelled input of a form. Every value is a string; that of an unchecked box is empty. */
import { useLayoutEffect, useRef } from "preact/hooks";

export type Option = [value: string, text: string, obstacle?: string];

export interface Field {
  label: string;
  /** The dotted path of its value in the request's body, by which the agent names it in an error. */
  path?: string;
  initial?: string;
  kind?: "number" | "email" | "datetime-local" | "password" | "checkbox" | "textarea";
  /** Makes it a choice among values with their texts. An option with an obstacle is disabled, and says why. */
  options?: Option[];
  min?: number;
  max?: number;
  rows?: number;
  pattern?: string;
  placeholder?: string;
  hint?: string;
  /** Return a remark on the typed value, which is shown below it. */
  describe?(value: string): string;
  isOptional?: boolean;
  /** It is hidden until an error names it as the remedy, since few users need it. */
  isRemedy?: boolean;
  /** Decide from the values of all fields whether it applies. */
  isShown?(...values: string[]): boolean;
  /** Return why a checkbox cannot be checked, if so. */
  findObstacle?(...values: string[]): string;
}

interface Props {
  field: Field;
  value: string;
  obstacle?: string;
  /** What the agent's last error says about this control. */
  fault?: string;
  onInput(value: string): void;
}

export function Input({ field, value, obstacle, fault, onInput }: Props) {
  const element = useRef<HTMLLabelElement>(null);
  useLayoutEffect(() => void (fault && element.current!.scrollIntoView({ block: "center" })), [fault]);
  const faultNote = fault && <small class="fault bad">{fault}</small>;
  const { label, kind, options, min, max, rows = 3, pattern, placeholder, hint, isOptional } = field;
  if (kind === "checkbox")
    return (
      <label class="check" ref={element}>
        <input
          type="checkbox"
          checked={!!value}
          disabled={!!obstacle && !value}
          onChange={(event) => onInput(event.currentTarget.checked ? "1" : "")}
        />
        <span>
          {label}
          <small>{obstacle || hint}</small>
          {faultNote}
        </span>
      </label>
    );
  const shared = {
    value,
    required: !isOptional,
    "aria-invalid": !!fault || undefined,
    onInput: (event: { currentTarget: { value: string } }) => onInput(event.currentTarget.value),
  };
  const text = { placeholder, spellcheck: false, autocapitalize: "off" } as const;
  const remark = field.describe?.(value);
  const autocomplete = kind === "password" ? "new-password" : "off";
  return (
    <label ref={element}>
      {label}
      {options ? (
        <select {...shared} required={false}>
          {options.map(([value, text, obstacle]) => (
            <option value={value} disabled={!!obstacle}>
              {obstacle ? `${text} (${obstacle})` : text}
            </option>
          ))}
        </select>
      ) : kind === "textarea" ? (
        <textarea rows={rows} {...shared} {...text} />
      ) : (
        <input type={(kind ?? "text") as "text"} {...{ min, max, pattern, autocomplete }} {...shared} {...text} />
      )}
      {faultNote}
      {hint && <small>{hint}</small>}
      {remark && <small role="status">{remark}</small>}
    </label>
  );
}
