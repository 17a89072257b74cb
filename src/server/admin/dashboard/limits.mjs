// Limits and budgets as the user enters them.

import { UNITS } from "./format.mjs";

/**
 * Parses a limit as the dialog shows it: a whole number, or a size such as `64 MiB`.
 * @param {string} name
 * @param {string} label
 * @param {string} text
 */
export function parseLimit(name, label, text) {
  const [, count, unit = "B"] = text.trim().match(/^(\d+(?:\.\d+)?)\s*([KMGT]iB|B)?$/) ?? [];
  const value = Number(count) * 1024 ** UNITS.indexOf(unit);
  if (name === "bytes" ? Number.isNaN(value) : !/^\s*\d+\s*$/.test(text)) {
    throw new Error(`${label}: enter ${name === "bytes" ? "a size, such as 64 MiB" : "a whole number"}`);
  }
  return Math.round(value);
}
/**
 * Returns a limit as text that `parseLimit` reads as the same number.
 * @param {string} name
 * @param {number} value
 */
export function shownLimit(name, value) {
  let unit = 0;
  while (name === "bytes" && value && value % 1024 === 0 && unit < 4) { value /= 1024; unit++; }
  return name === "bytes" ? `${value} ${UNITS[unit]}` : String(value);
}

/**
 * Returns the name under which `parseLimit` and `shownLimit` know a setting of a budget.
 * @param {string} setting
 */
export const limitType = setting => setting.startsWith("bytes") ? "bytes" : "count";
