// Sums up what the members report. Only they judge whether anything is a problem. `own` and `members` are those of `state.mjs`.

import { bytes, number, percent, plural, seconds } from "./format.mjs";
import { findings, nameOf, withOwnParts } from "./parts.mjs";

/** @typedef {"" | "unknown" | "warning" | "critical"} Severity The first is green, and the second gray. */

const sum = (items, field) => items.reduce((total, item) => total + (item[field] ?? 0), 0);
/** Returns the item with the highest value in this field, if any has one. */
const withHighest = (items, field) => items.filter(item => item[field] != null).sort((a, b) => b[field] - a[field])[0];
const isVoter = member => !["learner", "standby"].includes(member.role);
const leaderOf = members => members.find(member => member.answers && member.role === "leader");

/**
 * Returns the first line of the banner for a member that has no warning of its own.
 * @returns {{ severity: Severity, text: string }}
 */
export function headline(own, members) {
  for (const severity of /** @type {Severity[]} */ (["critical", "warning"])) {
    for (const member of members.filter(member => !member.is_self)) {
      const problem = member.problems.find(problem => problem.severity === severity);
      if (problem) return { severity, text: problem.cause ? problem.text : `${nameOf(member)}: ${problem.text}` };
    }
  }
  // The page cannot say that there is no problem if it could not ask.
  const silent = members.filter(member => !member.answers);
  if (silent.length) return { severity: "unknown", text: `No answer from ${silent.map(nameOf).join(", ")}.` };
  const [note] = findings(withOwnParts(own, members.length ? members : null));
  return note ? { severity: "unknown", text: `${note.text}.` } : { severity: "", text: "No problems." };
}

/** Requests count when they begin and failures when they end, so there can be more failures than requests. */
function failures(members) {
  const rate = sum(members, "failed_per_second");
  return { rate, share: rate && Math.min(1, rate / sum(members, "requests_per_second")) };
}

/** Returns the problems for the row of a member. Each of the others has its own row. */
export const ownProblems = member => member.problems.filter(({ id, severity }) =>
  severity !== "note" && !["member_trouble", "member_disk_full"].includes(id));

/**
 * Returns for each member how its connections to each member do: "ok", "unknown", or the cause of their fault. Empty unless a link
 * is broken.
 * @returns {{ state: string, reason?: string }[][]}
 */
export function linkTable(members) {
  const isAboutLinks = problem => ["link_broken", "url_unreachable"].includes(problem.id);
  if (!members.some(member => member.problems.some(isAboutLinks))) return [];
  const linkOf = (member, peer) => member.links?.find(link => link.peer === peer.id);
  return members.map(from => members.map(to => {
    if (from === to) return { state: "" };
    // The side that dials knows best.
    const dialled = linkOf(from, to), accepted = linkOf(to, from);
    if (!dialled && !accepted) return { state: "unknown" };
    const fault = dialled ? dialled.outgoing : accepted.incoming;
    return fault ? { state: fault.cause.replaceAll("_", " "), reason: fault.reason } : { state: "ok" };
  }));
}

/** A member leads or follows only while it answers and there is a leader. */
export function roleOf(member, members) {
  return !isVoter(member) || (member.answers && leaderOf(members)) ? member.role : "voter";
}

/** @returns {{ name: string, title: string, value: string, note: string, severity: Severity, share?: number }[]} */
export function tiles(own, members) {
  const reported = members.flatMap(member => member.problems ?? []).concat(own.problems).filter(problem => problem.severity !== "note");
  /** @type {(ids: string[]) => Severity} */
  const severityOf = ids => {
    const severities = reported.filter(problem => ids.includes(problem.id)).map(problem => problem.severity);
    return severities.includes("critical") ? "critical" : severities[0] ?? "";
  };
  const answering = members.filter(member => member.answers), leader = leaderOf(members);
  const hasQuorum = 2 * answering.filter(isVoter).length > members.filter(isVoter).length;
  const failed = failures(members), [busiest] = mergeLoad(members, "owners", "name");
  const requests = sum(members, "requests_per_second");
  const time = (kind, title) => {
    const slowest = withHighest(members, `${kind}_p99_seconds`), value = slowest?.[`${kind}_p99_seconds`];
    const note = !slowest ? `no ${kind}s answered` : members.length > 1 ? `slowest: ${nameOf(slowest)}` : "";
    return { name: kind, title, value: seconds(value), note, severity: /** @type {Severity} */ ("") };
  };
  const limited = members.filter(member => member.quota_bytes);
  const fullest = withHighest(limited.map(member => ({ ...member, share: member.store_bytes / member.quota_bytes })), "share");
  return [
    {
      name: "members", title: "Members that answer", value: `${answering.length} of ${members.length}`,
      note: !hasQuorum ? "no quorum" : leader ? `${nameOf(leader)} leads` : "no leader",
      severity: !hasQuorum || !leader ? "critical" : answering.length < members.length ? "warning" : "",
    },
    {
      name: "requests", title: "Requests/s", value: number(requests), severity: "",
      note: requests && busiest ? `most load: ${busiest.name}` : "",
    },
    {
      name: "errors", title: "Errors/s", value: number(failed.rate), severity: severityOf(["requests_fail", "overloaded"]),
      note: failed.rate ? `${percent(failed.share)} of the requests` : "",
    },
    time("write", "Write latency, p99"),
    time("read", "Read latency, p99"),
    fullest ? {
      name: "quota", title: "Quota used", value: percent(fullest.share), share: fullest.share,
      note: `${bytes(fullest.store_bytes)} of ${bytes(fullest.quota_bytes)}`,
      severity: severityOf(["store_full", "store_fills"]),
    } : {
      name: "quota", title: "Data", value: bytes(own.member.store_bytes), severity: "",
      note: `${plural(own.member.keys, "key")}, no quota`,
    },
  ];
}

/** The row of all prefixes that have none of their own. */
export const OTHER = "(other)";
/** All members have the same keys, so these fields of a prefix are not added up. */
const REPLICATED = ["keys", "bytes"];

/**
 * Adds up the owners or prefixes of all members, the most expensive first. `members` of a row names those with its load.
 * @param {any[]} members
 * @param {"owners" | "prefixes"} list
 * @param {string} key The field that identifies a row.
 */
export function mergeLoad(members, list, key) {
  const rows = new Map();
  for (const member of members) {
    for (const item of member[list] ?? []) {
      const row = rows.get(item[key]) ?? { [key]: item[key], cost: 0, members: [] };
      for (const [field, value] of Object.entries(item).filter(([, value]) => typeof value === "number")) {
        row[field] = REPLICATED.includes(field) ? Math.max(row[field] ?? 0, value) : (row[field] ?? 0) + value;
      }
      if (item.cost > 0 || item.watchers > 0) row.members.push(nameOf(member));
      rows.set(item[key], row);
    }
  }
  // Each member names other prefixes, so the rest of the cluster is smaller than that of any member.
  for (const field of list === "prefixes" && rows.has(OTHER) ? REPLICATED : []) {
    const total = Math.max(...members.map(member => sum(member.prefixes ?? [], field)));
    rows.get(OTHER)[field] = Math.max(0, total - sum([...rows.values()].filter(row => row.prefix !== OTHER), field));
  }
  return [...rows.values()].sort((a, b) => b.cost - a.cost || (b.bytes ?? 0) - (a.bytes ?? 0));
}
