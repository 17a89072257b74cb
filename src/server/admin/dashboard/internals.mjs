// The tab Internals: the path of a write through this member, and its actors.

import { $, NUMBER, bar, el, setTable } from "./dom.mjs";
import { number, seconds } from "./format.mjs";
import { state } from "./state.mjs";

export function showInternals() {
  showFlow(state.own);
  showStages(state.own.stages);
  showActors(state.own);
}

/** Adds up the numbers of all actors of one kind, to show them in a single box. */
function group(actors, kind, title) {
  const found = actors.filter(actor => actor.name === kind || actor.name.startsWith(`${kind}-`));
  const most = field => found.reduce((most, actor) => Math.max(most, actor[field] ?? 0), 0);
  return {
    kind, title, count: found.length, busy: most("busy"), wait: most("wait_p99_seconds") || null,
    messages: found.reduce((sum, actor) => sum + actor.messages, 0),
    paused: found.some(actor => actor.is_paused),
  };
}
/** Shows the path of writes. All arrows count writes, although actors handle them in batches. */
function showFlow({ actors, member }) {
  const box = part => part.count > 0 && el("div", {
    class: "node", "data-actor": part.kind,
  }, el("b", { title: part.title }, part.title),
  el("span", { class: "soft number" }, part.paused && "paused, ", part.messages != null && `${number(part.messages)} in the mailbox`),
  part.note && el("span", { class: "soft number" }, part.note), part.busy != null && bar(part.busy));
  const edge = (rate, wait) => el("div", { class: "edge number" }, el("span", {}, `${number(rate)} writes/s`), el("i"),
    el("span", {}, wait != null && `wait p99 ${seconds(wait)}`));
  const part = (kind, title = kind) => group(actors, kind, title);
  const [rpc, raft, wal, apply, hubs] = [part("rpc"), part("raft"), part("wal"), part("apply"), part("watch_hub")];
  const peers = actors.filter(actor => actor.name.startsWith("peer-"));
  const peerParts = peers.length > 4 ? [part("peer", "peers")]
    : peers.map(peer => group([peer], "peer", peer.name));
  const { writes_per_second: own, entries_per_second: all, requests_per_second: requests } = member;
  rpc.note = own != null && `${number(Math.max(0, requests - own))} other requests/s`;
  raft.note = all - own >= 1 && `${number(all - own)} writes/s from other members`;
  const column = (...parts) => el("div", { class: "column" }, parts.map(box));
  const clients = { kind: "clients", title: "clients", count: 1 };
  $("flow").replaceChildren(
    column(clients), edge(own), column(rpc), edge(own, raft.wait), column(raft), edge(all, wal.wait),
    column(wal, ...peerParts), edge(all, apply.wait), column(apply), edge(all, hubs.wait), column(hubs));
}

const COLORS = { gate: "#8892a0", raft: "#7c5cd6", wal: "#d9822b", replicate: "#2d8fd5", apply: "#2e9e6b", respond: "#c2587a" };
function showStages(stages) {
  const times = Object.keys(COLORS).map(stage => [stage, stages[stage]]);
  const total = times.reduce((sum, [, time]) => sum + time, 0);
  $("stages").replaceChildren(...times.map(([stage, time]) => el("i", {
    style: `flex:${total ? time / total : 0} 0 0;background:${COLORS[stage]}`, title: `${stage} ${seconds(time)}`,
  })));
  $("legend").replaceChildren(...times.map(([stage, time]) => el("span", { class: "number" },
    el("i", { style: `background:${COLORS[stage]}` }), `${stage} `, el("span", { class: "soft" }, total ? seconds(time) : "–"))));
}

function showActors(own) {
  const actors = own.actors.filter(actor => !actor.is_housekeeping || actor.is_paused);
  setTable($("actor-table"), [["Actor"], ["Mailbox", NUMBER], ["Messages/s", NUMBER],
    ["Wait p99", NUMBER], ["Work p99", NUMBER], ["Busy"]],
  actors.map(actor => [
    [el("b", {}, actor.name), el("small", { class: "soft" }, actor.about)],
    number(actor.messages), number(actor.per_second), seconds(actor.wait_p99_seconds),
    seconds(actor.service_p99_seconds), actor.is_paused ? el("span", { class: "pill warning" }, "paused") : bar(actor.busy),
  ]), index => ({ "data-name": actors[index].name }));
}
