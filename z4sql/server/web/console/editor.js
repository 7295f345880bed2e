// The SQL editor. CodeMirror runs in a shadow root, where the Content Security Policy permits its styles.

import {
  EditorView,
  HighlightStyle,
  MySQL,
  autocompletion,
  bracketMatching,
  closeBrackets,
  closeBracketsKeymap,
  completionKeymap,
  defaultKeymap,
  drawSelection,
  history,
  historyKeymap,
  keymap,
  sql,
  syntaxHighlighting,
  tags,
} from "./codemirror.js";
import { h } from "./dom.js";

const HIGHLIGHT_STYLE = HighlightStyle.define([
  { tag: tags.keyword, color: "var(--accent)" },
  { tag: [tags.string, tags.special(tags.string)], color: "var(--done)" },
  { tag: [tags.number, tags.bool, tags.null], color: "var(--leased)" },
  { tag: tags.comment, color: "var(--muted)" },
]);
const THEME = EditorView.theme({
  "&": { font: "12.5px/20px var(--mono)", color: "var(--text)", minHeight: "168px" },
  "&.cm-focused": { outline: "2px solid var(--accent)", outlineOffset: "-2px", borderRadius: "8px 8px 0 0" },
  ".cm-scroller": { font: "inherit", fontVariantLigatures: "none" },
  ".cm-content": { padding: "12px 0", minHeight: "144px", caretColor: "var(--text)" },
  ".cm-line": { padding: "0 14px" },
  ".cm-cursor": { borderLeftColor: "var(--text)" },
  "&.cm-focused > .cm-scroller > .cm-selectionLayer .cm-selectionBackground, .cm-selectionBackground": {
    background: "var(--accent-soft)",
  },
  ".cm-tooltip": {
    background: "var(--raised)",
    color: "var(--text)",
    border: "1px solid var(--line-strong)",
    borderRadius: "6px",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li[aria-selected]": {
    background: "var(--accent)",
    color: "var(--on-accent)",
  },
});

// When the user types over a selection, the browser copies its formatting into an inline style, which the Content
// Security Policy blocks. Insert the text directly instead.
const replaceSelectionHandler = EditorView.domEventHandlers({
  beforeinput: (event, view) => {
    if (event.inputType !== "insertText" || !event.data) return false;
    if (view.state.selection.main.empty || view.composing) return false;
    // `closeBrackets` wraps the selection in a quote or bracket instead of replacing it.
    if (/^["'`([{]$/.test(event.data)) return false;

    view.dispatch(view.state.replaceSelection(event.data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

// Tab accepts the selected completion, or else the first. Without completions, it moves the focus.
const runCompletionKey = (name, view) => completionKeymap.find(({ key }) => key === name)?.run(view);
const ACCEPT_WITH_TAB = {
  key: "Tab",
  run: (view) =>
    runCompletionKey("Enter", view) || (runCompletionKey("ArrowDown", view) && runCompletionKey("Enter", view)),
};

// Create the editor. `schema` maps tables to columns. `run` is called on Ctrl+Enter, and `onChange` after each edit.
export function createEditor(text, { schema, run, onChange }) {
  const node = h("div", { class: "code" });
  const root = node.attachShadow({ mode: "open", delegatesFocus: true });
  const view = new EditorView({
    doc: text,
    parent: root,
    root,
    extensions: [
      // This must precede the default keymap, in which Mod-Enter inserts a blank line.
      keymap.of([
        {
          key: "Mod-Enter",
          run: () => {
            run();
            return true;
          },
        },
      ]),
      replaceSelectionHandler,
      history(),
      drawSelection(),
      bracketMatching(),
      closeBrackets(),
      // Enter starts a new line, unless the user has selected a completion with the arrow keys.
      autocompletion({ selectOnOpen: false }),
      sql({ dialect: MySQL, schema, defaultTable: "tasks", upperCaseKeywords: true }),
      syntaxHighlighting(HIGHLIGHT_STYLE),
      THEME,
      EditorView.lineWrapping,
      EditorView.updateListener.of(({ docChanged, state }) => docChanged && onChange(state.doc.toString())),
      EditorView.contentAttributes.of({ "aria-label": "Query" }),
      keymap.of([ACCEPT_WITH_TAB, ...closeBracketsKeymap, ...completionKeymap, ...historyKeymap, ...defaultKeymap]),
    ],
  });
  return {
    node,
    get text() {
      return view.state.doc.toString();
    },
    set text(value) {
      view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: value } });
    },
    focus: () => view.focus(),
  };
}
