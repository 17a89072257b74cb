// Calculations on the points of `/history`.

/**
 * A response of `/history`. All arrays have one element for each point. `null` is a gap in the data.
 * @typedef {object} History
 * @property {number} start
 * @property {number} interval_seconds
 * @property {Record<string, (number | null)[]>} series
 * @property {(string | null)[]} bottleneck
 * @property {(string | null)[]} leader
 */

/**
 * Returns the first of the highest values between two indexes, including both.
 * @type {(values: (number | null)[], points: number[]) => { value: number, index: number } | null}
 */
export const highest = (values, [from, to]) => values.slice(from, to + 1).reduce((best, value, index) =>
  value != null && (best === null || value > best.value) ? { value, index: from + index } : best,
/** @type {{ value: number, index: number } | null} */ (null));

/**
 * Returns how long requests waited for each actor, the longest time first, and the changes of the leader.
 * @param {History} data
 * @param {number[]} points The first and the last index.
 */
export function summarize(data, [from, to]) {
  const waits = new Map(), leaders = [];
  for (let index = from; index <= to; index++) {
    const part = data.bottleneck[index], leader = data.leader[index];
    if (part) waits.set(part, (waits.get(part) ?? 0) + data.interval_seconds);
    // The leader before the first selected point counts, too. A gap in the data is no change.
    const before = leaders.at(-1)?.name ?? data.leader.slice(0, index).findLast(name => name != null);
    if (leader != null && leader !== before) leaders.push({ name: leader, before, index });
  }
  const changes = leaders.filter(({ before }) => before != null);
  const longest = [...waits].sort((a, b) => b[1] - a[1]);
  return { longest, changes };
}
