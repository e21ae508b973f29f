/** CodeMirror and the YAML parser, which are loaded on demand. Their colours are in `styles/editor.css`. */
import "../api/styles";
import { defaultKeymap, history, historyKeymap, indentWithTab } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { bracketMatching, indentOnInput, syntaxHighlighting } from "@codemirror/language";
import { lintGutter, setDiagnostics } from "@codemirror/lint";
import { highlightSelectionMatches, searchKeymap } from "@codemirror/search";
import { EditorState } from "@codemirror/state";
import { EditorView, highlightActiveLine, keymap, lineNumbers } from "@codemirror/view";
import { classHighlighter } from "@lezer/highlight";
import type { Remark } from "../logic/remarks";

export { addRoute, listRouteTargets } from "../logic/compose";

/** Replace a selection ourselves. Chrome would carry its colour over in a style attribute, which the page forbids. */
const replaceSelection = EditorView.domEventHandlers({
  beforeinput({ inputType, data }, view) {
    if (inputType !== "insertText" || data === null || view.state.selection.main.empty) return false;
    if (!view.state.readOnly)
      view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

/** Open an editor. Without `onChange` it is read-only. */
export function openEditor(parent: HTMLElement, label: string, text: string, onChange?: (text: string) => void) {
  const view = new EditorView({
    parent,
    doc: text,
    extensions: [
      [lintGutter(), lineNumbers(), highlightActiveLine(), highlightSelectionMatches()],
      [yaml(), syntaxHighlighting(classHighlighter), bracketMatching(), indentOnInput()],
      [history(), replaceSelection, keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap, indentWithTab])],
      EditorState.readOnly.of(!onChange),
      EditorView.contentAttributes.of({ "aria-label": label, tabindex: "0" }),
      EditorView.updateListener.of(({ docChanged, state }) => docChanged && onChange?.(state.doc.toString())),
    ],
  });

  function locate({ line, column }: Remark) {
    const { from, to } = view.state.doc.line(Math.max(1, Math.min(line, view.state.doc.lines)));
    return { from: Math.min(from + Math.max(0, column - 1), to), to };
  }

  return {
    close: () => view.destroy(),
    /** Replace the text as one step that can be undone, and show the first difference. */
    setText(next: string) {
      const { doc } = view.state;
      if (view.state.toText(next).eq(doc)) return;
      const before = doc.toString();
      let from = 0;
      while (from < next.length && before[from] === next[from]) from++;
      const changes = { from, to: doc.length, insert: next.slice(from) };
      view.dispatch({ changes, selection: { anchor: from }, scrollIntoView: true });
    },
    mark(remarks: Remark[]) {
      const diagnostics = remarks.map((remark) => ({ ...locate(remark), ...remark }));
      view.dispatch(setDiagnostics(view.state, diagnostics));
      const error = diagnostics.find(({ severity }) => severity === "error");
      if (error) view.dispatch({ effects: EditorView.scrollIntoView(error.from, { y: "nearest", yMargin: 60 }) });
    },
  };
}
