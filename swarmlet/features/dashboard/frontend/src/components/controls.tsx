/** Inputs whose values are kept in the URL. */
import { getParameter, setParameter } from "../state/route";

export function Search({ label }: { label: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      aria-keyshortcuts="/"
      placeholder={matchMedia("(width < 760px)").matches ? label : `${label}  ( / )`}
      value={getParameter("q")}
      onInput={(event) => setParameter("q", event.currentTarget.value)}
    />
  );
}

export function Select({
  name,
  label,
  options,
}: {
  name: string;
  label: string;
  options: [value: string, text: string][];
}) {
  return (
    <select
      aria-label={label}
      value={getParameter(name)}
      onChange={(event) => setParameter(name, event.currentTarget.value)}
    >
      {options.map(([value, text]) => (
        <option key={value} value={value}>
          {text}
        </option>
      ))}
    </select>
  );
}

export function Toggle({ name, label }: { name: string; label: string }) {
  return (
    <label class="row">
      <input
        type="checkbox"
        checked={!!getParameter(name)}
        onChange={(event) => setParameter(name, event.currentTarget.checked ? "1" : "")}
      />
      {label}
    </label>
  );
}
