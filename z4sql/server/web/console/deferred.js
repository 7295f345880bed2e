// Sections that load after the rest of their view, so that a slow or failed query affects only its own section.

import { h } from "./dom.js";
import { patchChildren } from "./patch.js";

// The sections of the displayed view, by name.
const sections = new Map();
export const resetDeferred = () => sections.clear();

// Load every section again on the next refresh. Each shows its previous outcome until then.
export const expireDeferred = () => {
  for (const section of sections.values()) Object.assign(section, { loadedAt: -Infinity, request: null });
};

// Return an element that shows `render(result)` once `load` resolves, or `renderError(error)` if it fails. A refresh of
// the view shows the previous outcome, and loads the section again only if that is older than `maxAge_ms`.
/**
 * @template T
 * @param {string} name
 * @param {{load: () => Promise<T>, loading?: Node, render: (result: T) => unknown,
 *   renderError?: (error: Error) => unknown, maxAge_ms?: number}} options
 */
export function deferred(name, { load, loading, render, renderError = () => null, maxAge_ms = 10_000 }) {
  const section = sections.get(name) ?? { loadedAt: -Infinity };
  const node = h("div", { class: "deferred", "data-key": name }, loading);
  sections.set(name, section);

  // A request that an earlier refresh started must display its outcome with the latest `render`.
  section.show = () => {
    const content = section.error ? renderError(section.error) : render(section.result);
    patchChildren(node, h("div", {}, content));
  };
  if ("result" in section) section.show();

  if (!section.request && Date.now() - section.loadedAt >= maxAge_ms) {
    const request = load();
    section.request = request;
    request
      .then(
        (result) => ({ result, error: null }),
        (error) => ({ result: null, error }),
      )
      .then((outcome) => {
        // `expireDeferred` has discarded this request.
        if (section.request !== request) return;
        Object.assign(section, outcome, { request: null, loadedAt: Date.now() });
        section.show();
      });
  }
  return node;
}
