// Numbers, sizes and times as text.

/** @param {number | null | undefined} n */
export const number = n =>
  n == null ? "–" : n >= 100 || n < .05 || Number.isInteger(n) ? Math.round(n).toLocaleString("en") : n.toFixed(1);
/** A number for an axis: `12K`. */
export const shortNumber = n => n.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
/** @param {number} share From 0 to 1. */
export const percent = share => share > 0 && share < .001 ? "< 0.1 %" : `${+(share * 100).toFixed(share < .1 ? 1 : 0)} %`;
/** @param {number | null | undefined} s */
export const seconds = s => s == null ? "–" : s >= 100 ? duration(s) : s >= 1 ? `${+s.toPrecision(2)} s`
  : s >= 1e-3 ? `${+(s * 1e3).toPrecision(2)} ms` : `${Math.round(s * 1e6)} µs`;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
/** @param {number | null | undefined} n */
export function bytes(n) {
  if (n == null) return "–";
  const sign = n < 0 ? "−" : "";
  let unit = 0;
  for (n = Math.abs(n); n >= 1024 && unit < 4; n /= 1024) unit++;
  return `${sign}${n < 100 && !Number.isInteger(n) ? n.toFixed(1) : Math.round(n)} ${UNITS[unit]}`;
}
/**
 * A time span in words: `12 minutes`.
 * @param {number} s
 */
export function duration(s) {
  const [unit, length] = Object.entries({ day: 86400, hour: 3600, minute: 60 }).find(([, length]) => s >= 2 * length)
    ?? ["second", 1];
  const count = Math.max(0, Math.floor(s / length));
  return `${count} ${unit}${count === 1 ? "" : "s"}`;
}
/**
 * The time of day in the browser's time zone: `17:03:07`.
 * @param {number} time Seconds since 1970.
 */
export const clock = time => new Date(time * 1000).toLocaleTimeString("en-GB");
/** Like `clock`, with the date unless it is that of `now`. */
export function dayAndClock(time, now) {
  const [day, today] = [time, now].map(time => new Date(time * 1000).toLocaleDateString("en-GB", { dateStyle: "medium" }));
  return day === today ? clock(time) : `${day}, ${clock(time)}`;
}
/** @type {(count: number, word: string) => string} */
export const plural = (count, word) => `${number(count)} ${word}${count === 1 ? "" : "s"}`;

/** @param {string} id The ID as a signed decimal number. */
export const leaseName = id => BigInt.asUintN(64, BigInt(id)).toString(16);
