// Creates and replaces elements.

/**
 * The elements of `page.html` whose type matters, by their id.
 * @typedef {Record<"below" | "find" | "changes-below" | "changes-from", HTMLInputElement>
 *   & { "changes-stop": HTMLButtonElement, "watch-keys": HTMLAnchorElement, dialog: HTMLDialogElement }} Elements
 */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Attributes */

/** @type {<Id extends string>(id: Id) => Id extends keyof Elements ? Elements[Id] : HTMLElement} */
export const $ = id => /** @type {any} */ (document.getElementById(id));
/** @type {(parent: ParentNode, selector: string) => HTMLElement[]} */
export const findAll = (parent, selector) => [.../** @type {NodeListOf<HTMLElement>} */ (parent.querySelectorAll(selector))];

/**
 * Creates an element. Strings are added as text and never parsed as HTML.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function el(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}
/** Sets attributes. Leaves out `null` and `false`. Names that begin with `on` add event listeners. */
function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
}
function fill(element, attributes, children) {
  setAttributes(element, attributes);
  const present = children.flat(Infinity).filter(child => child != null && child !== false);
  element.append(...present.map(child => child instanceof Node ? child : String(child)));
  return element;
}
/** Replaces the content of an element. Leaves out `null` and `false`, like `el`. */
export function setContent(element, ...children) {
  element.replaceChildren();
  return fill(element, {}, children);
}

/**
 * Fills a table. Each column is a title and a class, each row a list of cells. Narrow screens show rows as cards, in which
 * columns of the class `full` get a line of their own. A table without rows is hidden.
 * @param {HTMLElement} table
 * @param {string[][]} columns
 * @param {unknown[][]} rows
 * @param {(index: number) => Attributes} attributes
 */
export function setTable(table, columns, rows, attributes = () => ({})) {
  table.hidden = !rows.length;
  table.replaceChildren(
    el("tr", { class: "head" }, columns.map(([title, style]) =>
      title ? el("th", { scope: "col", class: style }, title) : el("td"))),
    ...rows.map((cells, index) => el("tr", attributes(index), cells.map((cell, column) => {
      const [title, style] = columns[column];
      return el("td", { class: style, "data-label": title || null }, cell);
    }))));
}
export const NUMBER = "right number";

/** Shows the parts of a text that are between backticks as code. */
export const withCode = text => String(text ?? "").split("`").map((part, index) => index % 2 ? el("code", {}, part) : part).filter(Boolean);

/**
 * @param {number} share From 0 to 1.
 * @param {number} high A larger share has the color of a warning.
 */
export const bar = (share, high = .8) => el("div", { class: "bar", title: `${Math.round(share * 100)} %` },
  el("i", { class: share > high && "high", style: `width:${Math.min(share, 1) * 100}%` }));

export const pause = milliseconds => new Promise(resolve => setTimeout(resolve, milliseconds));

/**
 * Calls `draw`, which replaces elements. A click on one of them would be lost, so this waits until the user has released
 * the mouse button. Afterwards, the element with the same label has the focus again.
 */
export async function redraw(draw) {
  for (let wait = 0; isPressed && wait < 40; wait++) await pause(50);
  isPressed = false;
  const focused = document.activeElement?.getAttribute("aria-label");
  draw();
  if (focused && document.activeElement === document.body) {
    findAll(document, `[aria-label="${CSS.escape(focused)}"]`)[0]?.focus({ preventScroll: true });
  }
}
let isPressed = false;
document.addEventListener("pointerdown", () => { isPressed = true; });
for (const end of ["click", "pointercancel", "pointerup", "contextmenu"]) document.addEventListener(end, () => setTimeout(() => { isPressed = false; }));
