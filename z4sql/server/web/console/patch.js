// Updates displayed elements in place, so that a refresh preserves what the user has typed, opened or selected.
//
// A view builds new elements on every refresh. Each is matched with a displayed element, which receives only the
// differences between the two renderings. Give `data-key` to list items whose order can change. Code that changes an
// element after it has been rendered must look it up with `displayed`.

// The attributes and event handlers with which each element was last rendered.
const rendered = new WeakMap();
// The displayed element that each newly built element was merged into.
const counterparts = new WeakMap();
// While text is selected, the nearest of these ancestors is not updated, so that it never mixes old and new values.
const RECORDS = "tr, li[data-key], ol, ul, dl, svg, .failure";

export const displayed = (element) => counterparts.get(element) ?? element;
export const isPresent = (value) => value !== undefined && value !== null && value !== false;
const dispatch = (event) => rendered.get(event.currentTarget)[`on${event.type}`]?.(event);

// Apply the attributes that differ from the previous rendering. The user may have changed the others, such as `open`.
export function renderAttributes(element, attributes) {
  const previous = rendered.get(element) ?? {};
  const current = { ...attributes };
  // A new default value would move the caret.
  if (element === document.activeElement) current.value = previous.value;

  for (const name of Object.keys({ ...previous, ...current })) {
    const value = current[name];
    if (value === previous[name]) continue;

    if (name.startsWith("on")) element.addEventListener(name.slice(2), dispatch);
    else if (isPresent(value)) element.setAttribute(name, value === true ? "" : value);
    else element.removeAttribute(name);
    if (name === "checked") element.checked = Boolean(value);
  }
  rendered.set(element, current);
}

// Return the element that is not updated because it contains the selected text, or null if no text is selected.
export function findSelectedElement() {
  const selection = getSelection();
  if (!selection || selection.isCollapsed) return null;
  const ancestor = selection.getRangeAt(0).commonAncestorContainer;
  const element = ancestor instanceof Element ? ancestor : ancestor.parentElement;
  return element?.closest(RECORDS) ?? element;
}

// Return true if a node is or contains an edited field, or a form that the user has opened.
function hasInput(node) {
  if (!(node instanceof Element)) return false;

  const candidates = [node, ...node.querySelectorAll("form, input, textarea")];
  return candidates.some((item) => {
    if (item instanceof HTMLInputElement || item instanceof HTMLTextAreaElement) {
      return item.type !== "checkbox" && item.value !== item.defaultValue;
    }
    // An opened form is visible although it was rendered as hidden.
    return item instanceof HTMLFormElement && !item.hidden && rendered.get(item).hidden;
  });
}

// Return the key by which a node is matched among its siblings. Links and buttons are matched by their label without
// its counts, so that the focused button never turns into another action.
function identify(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const { "data-key": key, name, class: kind } = rendered.get(node);
  const label = node.matches("a, button") ? node.textContent.replace(/[\d,]/g, "") : null;
  return `${node.nodeName} ${key ?? name ?? label ?? (kind || "")}`;
}

function patchNode(node, fresh, selected) {
  counterparts.set(fresh, node);
  if (node === selected) return;

  if (node instanceof Element) {
    node.removeAttribute("data-outdated");
    renderAttributes(node, rendered.get(fresh));
    // Suggestions are loaded when their field receives the focus.
    if (!node.matches("datalist")) patchNodes(node, [...fresh.childNodes], selected);
  } else if (node.data !== fresh.data) {
    node.data = fresh.data;
  }
}

function patchNodes(parent, freshNodes, selected) {
  // Index the displayed nodes by key. Each list is reversed, so that `pop` returns them in document order.
  const candidates = new Map();
  for (const node of [...parent.childNodes].reverse()) {
    const key = identify(node);
    if (!candidates.has(key)) candidates.set(key, []);
    candidates.get(key).push(node);
  }

  // Merge each fresh node into the first unused node with its key. A node without a match is displayed itself.
  const wanted = new Set();
  for (const fresh of freshNodes) {
    const node = candidates.get(identify(fresh))?.pop();
    if (node) patchNode(node, fresh, selected);
    wanted.add(node ?? fresh);
  }

  // The remaining candidates are no longer rendered.
  for (const node of [...candidates.values()].flat()) {
    if (node.contains(selected) || hasInput(node)) node.setAttribute("data-outdated", "");
    else node.remove();
  }

  // Put the wanted nodes in order. `next` is the node before which the current one belongs.
  let next = parent.firstChild;
  for (const node of wanted) {
    while (next && !wanted.has(next)) next = next.nextSibling;

    if (node === next) {
      next = node.nextSibling;
    } else if (!node.contains(selected) && !node.contains(document.activeElement)) {
      parent.insertBefore(node, next);
    } else if (next && next.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING) {
      // A node that is moved loses the focus and the selection, so its siblings move around it instead.
      next = node.nextSibling;
    }
  }
}

// Update the children of `parent` to match `children`. An element that is no longer rendered stays, marked as outdated,
// for as long as it contains input or selected text.
export function patchChildren(parent, ...children) {
  const target = displayed(parent);
  const selected = findSelectedElement();
  const fragment = new DocumentFragment();

  fragment.append(...children.flat(Infinity).filter((child) => isPresent(child) && child !== ""));
  if (!selected?.contains(target)) patchNodes(target, [...fragment.childNodes], selected);
}
