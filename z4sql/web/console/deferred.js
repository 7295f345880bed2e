// Sections that load after the rest of their view, so that a slow or failed query affects only its own section.

import { h } from "./dom.js";

// The sections of the displayed view, by name.
const sections = new Map();
export const resetDeferred = () => sections.clear();

// Return an element that shows `render(result)` once `load` resolves, or `renderError(error)` if it fails. A refresh of
// the view shows the previous outcome, and loads the section again only if that is older than `maxAge_ms`.
export function deferred(name, { load, loading, render, renderError = () => null, maxAge_ms = 10_000 }) {
  const section = sections.get(name) ?? { loadedAt: -Infinity },
    node = h("div", { class: "deferred" }, loading);
  sections.set(name, section);
  section.show = () =>
    node.replaceChildren(h("div", {}, section.error ? renderError(section.error) : render(section.result)));
  if ("result" in section) section.show();
  if (!section.isLoading && Date.now() - section.loadedAt >= maxAge_ms) {
    section.isLoading = true;
    load()
      .then(
        (result) => ({ result, error: null }),
        (error) => ({ result: null, error }),
      )
      .then((outcome) => {
        const isChanged = JSON.stringify(outcome.result) !== JSON.stringify(section.result);
        Object.assign(section, outcome, { isLoading: false, loadedAt: Date.now() });
        // Replacing the elements would take the focus from a link.
        if (isChanged) section.show();
      });
  }
  return node;
}
