// Links between the views, and requests to update them. `main.mjs` handles the events, so that no view imports it.

import { address, parseAddress } from "./address.mjs";
import { el } from "./dom.mjs";

/** @import { Values } from "./address.mjs" */

/**
 * A link to another view of this page.
 * @param {string} tab
 * @param {Values} values
 * @param {string} text
 */
export const link = (tab, values, text, attributes = {}) => el("a", { href: address(tab, values), ...attributes }, text);

export const currentAddress = () => parseAddress(location.hash);

/**
 * Goes to an address of this page, or shows it again.
 * @param {string} tab
 * @param {Values} values
 */
export function openAddress(tab, values) {
  const wanted = address(tab, values);
  if (location.hash === wanted) dispatchEvent(new Event("hashchange")); else location.hash = wanted;
}

/** Loads the state of this member again. */
export const requestRefresh = () => dispatchEvent(new Event("refresh"));
