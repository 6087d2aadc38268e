// Construction and update of elements. Strings always become text, never markup.

/** @typedef {Node | string | number | null | undefined | false} Child */
/** @typedef {Record<string, string | number | boolean | undefined | null | EventListener>} Attributes */

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes functions are listeners; false, null and undefined remove an attribute
 */
export function set(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name.slice("on".length), value);
    else if (value === false || value == null) element.removeAttribute(name);
    else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value === true ? "" : `${value}`);
  }
  return element;
}

/** @param {Child[]} children */
function nodes(children) {
  return children.filter((child) => child !== false && child != null).map((c) => (c instanceof Node ? c : `${c}`));
}

/**
 * Replaces the children of an element.
 * @template {Element} E
 * @param {E} element
 * @param {...Child} children
 */
export function fill(element, ...children) {
  element.replaceChildren(...nodes(children));
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {...Child} children
 */
export function html(tag, attributes = {}, ...children) {
  return fill(set(document.createElement(tag), attributes), ...children);
}

/**
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {...Child} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(set(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes), ...children);
}

/**
 * Sets a text if it differs, so that a selection in it survives a refresh.
 * @param {Element} element
 * @param {string} text
 */
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Gives an element one child for each item. Existing children are reused, so that they keep the focus.
 * @template Item
 * @template {Element} E
 * @param {Element} parent
 * @param {Item[]} items
 * @param {(index: number) => E} create
 * @param {(child: E, item: Item, index: number) => void} update
 */
export function sync(parent, items, create, update) {
  const children = /** @type {E[]} */ ([...parent.children]);
  for (const surplus of children.slice(items.length)) surplus.remove();
  items.forEach((item, index) => {
    update(children[index] ?? parent.appendChild(create(index)), item, index);
  });
}

/**
 * Shows each text as a notice.
 * @param {Element} parent
 * @param {string[]} texts
 */
export function notices(parent, texts) {
  sync(parent, texts, () => html("p", { class: "notice" }), write);
}

/**
 * A control with its label.
 * @param {string} text
 * @param {HTMLElement} control
 */
export function labelled(text, control) {
  return html("label", {}, html("span", {}, text), control);
}

const NUMBERS = new Intl.NumberFormat("en");

/** @param {number} number */
export function grouped(number) {
  return NUMBERS.format(number);
}

/**
 * @param {number} count
 * @param {string} noun
 */
export function counted(count, noun) {
  return `${grouped(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** @param {number} us */
export function milliseconds(us) {
  return `${(us / 1000).toFixed(1)} ms`;
}
