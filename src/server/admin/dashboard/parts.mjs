// Decides what the tab Actors says. A part is an actor, a gate, `cpu`, `budget` or `handshakes`. The server measures and ranks the parts.

import { seconds } from "./format.mjs";

/** A part is not folded if work waits long for it in this share of the time. */
const SHOWN_SHARE = .05;
/** The diagram has room for this many peers. */
const PEERS_MAX = 3;

export const nameOf = member => member.name || member.id;
/** Members that run etcd have no parts, and neither have those that do not answer. */
export const hasParts = member => member.parts?.length > 0;

/** Returns all members. For the one that serves the page, `/actors` is newer, and does not wait for the others. */
export function withOwnParts(own, members) {
  return (members ?? own.members).map(member => member.is_self ? { ...member, answers: true, parts: own.parts, owners: own.owners, latencies: own.latencies, problems: own.problems } : member);
}

/** Returns whether work waits long for a part of this member, although no limit is meant to cause that. */
export const hasBottleneck = member => (member.parts ?? []).some(({ bottleneck }) => bottleneck && !bottleneck.intended);

/** Returns the current findings of all members in the order of `actdctl doctor`. A cause goes before its effects on other members. */
export function findings(members) {
  const found = members.flatMap(member => (member.problems ?? []).filter(problem => problem.cause && !problem.ended).map(problem => ({ ...problem, member })));
  const isEffect = cause => ["member", "network", "cores", "client", "unknown"].includes(cause);
  const order = ({ severity, cause, trial }) => (severity === "note" ? 0 : 4) + (isEffect(cause) ? 0 : 2) + (trial ? 1 : 0);
  return found.sort((a, b) => order(b) - order(a));
}

/** Returns the evidence and the advice of a problem. */
export const explanation = ({ evidence = [], advice }) => [...evidence, advice].filter(Boolean).join(" ");

/** Returns a sentence each for the writes and the reads of the member on which they take longest. */
export function describeLatencies(members) {
  const longest = items => [...items].sort((a, b) => b.seconds - a.seconds)[0];
  return Object.entries({ write: "Writes", read: "Reads" }).flatMap(([kind, words]) => {
    const latency = longest(members.flatMap(member => (member.latencies ?? []).filter(latency => latency.kind === kind).map(latency => ({ member, ...latency }))));
    if (!latency) return [];
    const { stage, seconds: time } = longest(latency.stages);
    return `${words} through ${nameOf(latency.member)} take ${seconds(latency.seconds)} on average, ${seconds(time)} of it in ${stage}.`;
  }).join(" ");
}

/** Returns the member with this name, or else the one with the worst finding or a bottleneck, or else the one that serves the page. */
export function shownMember(members, name) {
  return members.find(member => nameOf(member) === name) ?? findings(members)[0]?.member ?? members.find(hasBottleneck) ?? members.find(member => member.is_self);
}

/** @returns {{ severity: string, text: string, advice: string, trial?: any }} */
export function sentence(own, members) {
  if (!own.members.some(member => member.role === "leader")) return { severity: "warning", text: "Writes are waiting for a leader.", advice: "" };
  const [worst] = findings(members), unknown = members.filter(member => !hasParts(member)).map(nameOf).join(", ");
  if (worst) {
    // The page has a button for the trial.
    const advice = explanation(worst).replace(/ ?Try: .*/, "");
    return { severity: worst.severity === "note" ? "unknown" : "warning", text: `${worst.text}.`, advice, trial: worst.trial };
  }
  const advice = [describeLatencies(members), unknown && `Nothing is known about ${unknown}.`].filter(Boolean).join(" ");
  // Another problem has the banner.
  const severity = members.some(member => member.problems?.some(problem => problem.severity !== "note")) ? "unknown" : "";
  if (members.some(hasBottleneck)) return { severity: "unknown", text: "Work is waiting for the marked parts.", advice };
  return { severity, text: "No bottleneck found.", advice };
}

/** Healthy parts are folded. */
export const isNotable = part => part.waited >= SHOWN_SHARE || part.is_paused;

/**
 * Arranges the parts as messages flow. Each lane is a list of steps, and each step a list of parts that work side by side.
 * @returns {{ rpc: any[], writes: any[][], reads: any[][], others: any[] }}
 */
export function diagram(parts) {
  const named = (...names) => names.flatMap(name => parts.filter(part => part.name === name));
  const isPeer = part => part.name.startsWith("peer-");
  const peers = parts.filter(isPeer).slice(0, PEERS_MAX).sort((a, b) => a.name.localeCompare(b.name));
  const rpc = named("rpc");
  const writes = [named("long_writes", "proposals"), named("raft"), [...named("wal"), ...peers], named("apply"), named("watch_hub", "store_writer")];
  const reads = [named("lists", "searches", "disk_reads"), named("reader"), named("answers_whole")];
  const placed = [rpc, writes, reads].flat(2), usual = named("cpu", "budget", "passwords", "lease_expirer", "snapshotter");
  const further = parts.filter(part => !placed.includes(part) && !usual.includes(part) && (part.bottleneck || part.is_paused));
  return { rpc, writes, reads, others: [...usual, ...further] };
}

/** For the parts that only one kind of load reaches, the field of an owner that measures this load. */
const LOAD_FIELDS = {
  apply: "apply", long_writes: "apply", budget: "refused_per_second", watch_hub: "watchers",
  wal: "written_bytes_per_second", peer: "written_bytes_per_second", store_writer: "written_bytes_per_second",
  raft: "written_bytes_per_second", proposals: "written_bytes_per_second",
  lists: "rows_per_second", searches: "rows_per_second", disk_reads: "rows_per_second", reader: "rows_per_second",
  answers_whole: "bytes_per_second", answers_unread: "bytes_per_second", rpc: "requests_per_second", cpu: "cost",
};
/** These parts work for the clients of all members. */
const REPLICATED = ["apply", "wal", "peer", "store_writer"];

/**
 * Returns the three owners that load a part most, with their shares.
 * @returns {{ name: string, share: number }[]}
 */
export function mainOwners(part, member, members) {
  const kind = part.name.split("-")[0], loads = new Map();
  for (const owner of (REPLICATED.includes(kind) ? members : [member]).flatMap(one => one.owners ?? [])) {
    loads.set(owner.name, (loads.get(owner.name) ?? 0) + (owner[LOAD_FIELDS[kind]] ?? 0));
  }
  const total = [...loads.values()].reduce((sum, load) => sum + load, 0);
  return [...loads].filter(([, load]) => load > 0).sort((a, b) => b[1] - a[1]).slice(0, 3).map(([name, load]) => ({ name, share: load / total }));
}
