// Calculations on the points of `/history` and on incidents. Times are in seconds since 1970.

/**
 * A response of `/history`. All arrays have one element for each point. `null` is a gap in the data.
 * @typedef {object} History
 * @property {number} start
 * @property {number} interval_seconds
 * @property {Record<string, (number | null)[]>} series
 * @property {(string | null)[]} leader
 */
/** @typedef {{ from: number, to: number }} Span */

export const HOUR = 3600, DAY = 86400;
/** The lengths that the buttons offer. */
export const PERIODS = { "5 min": 300, "15 min": 900, "1 h": HOUR, "6 h": 6 * HOUR, "24 h": DAY };
const SPAN_MIN = 60;

/**
 * The middle of the period of each point.
 * @param {History} data
 */
export const timesOf = data => data.leader.map((_, index) => data.start + (index + .5) * data.interval_seconds);

/**
 * Returns the time that an address asks for: `from` and `to`, or the `last` seconds. The default is an hour, or less if the
 * data begins later, at `first`.
 * @param {{ from?: string, to?: string, last?: string }} values
 * @returns {Span & { last?: number }}
 */
export function spanOf(values, now, first) {
  const [from, to] = [Number(values.from), Number(values.to)];
  if (from > 0 && from < to && to < now + DAY) return { from, to };
  const fitting = Object.values(PERIODS).find(length => length >= Math.min(now - first, HOUR)) ?? HOUR;
  const last = Number(values.last) > 0 ? Math.min(Number(values.last), DAY) : fitting;
  return { from: now - last, to: now, last };
}

/**
 * Makes a span `factor` times as long and moves it by `shift` times its length. It stays within the last day.
 * @param {Span} span
 * @returns {Span}
 */
export function zoom({ from, to }, factor, shift, now) {
  const length = Math.round(Math.max(SPAN_MIN, Math.min((to - from) * factor, DAY)));
  const end = Math.round(Math.max(now - DAY + length, Math.min((from + to + length) / 2 + shift * length, now)));
  return { from: end - length, to: end };
}

/** @returns {Span} */
export const spanOfIncident = ({ start_ms, end_ms }, now) => ({ from: start_ms / 1000, to: end_ms == null ? now : end_ms / 1000 });
/** @type {(a: Span, b: Span) => boolean} */
export const overlaps = (a, b) => a.from <= b.to && b.from <= a.to;
