// The address of a view: the part of the URL after `#`.

/** @typedef {Record<string, string | null | undefined>} Values Byte strings. Missing values are left out. */

export const escapeBytes = binary => String(binary).replace(/[^\w/.~:@-]/g, char =>
  `%${char.charCodeAt(0).toString(16).padStart(2, "0")}`);
/**
 * The slash keeps the browser from scrolling to the element whose id is the name of the tab.
 * @param {string} tab
 * @param {Values} values
 */
export function address(tab, values = {}) {
  const query = Object.entries(values).filter(([, value]) => value != null);
  return `#/${tab}${query.length ? "?" : ""}${query.map(([name, value]) => `${name}=${escapeBytes(value)}`).join("&")}`;
}
/**
 * The opposite of `address`.
 * @param {string} hash
 * @returns {{ tab: string, values: Record<string, string | undefined> }}
 */
export function parseAddress(hash) {
  const [, tab, query = ""] = hash.match(/^#\/([^?]*)\??(.*)$/s) ?? ["", ""];
  const unescape = text => text.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
  const pairs = query.split("&").filter(Boolean).map(pair => pair.split(/=(.*)/s));
  return { tab, values: Object.fromEntries(pairs.map(([name, value = ""]) => [name, unescape(value)])) };
}
