// The tab Internals: the path of a write through this member, and its actors.

import { api } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, NUMBER, bar, el, setTable } from "./dom.mjs";
import { number, plural, seconds } from "./format.mjs";
import { requestRefresh } from "./navigation.mjs";
import { actorTitle, memberName, state } from "./state.mjs";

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
    waiting: found.reduce((sum, actor) => sum + (actor.waiting ?? 0), 0),
    paused: found.some(actor => actor.settings.state !== "running"),
  };
}
/** Shows the path of writes. All arrows count writes, although actors handle them in batches. */
function showFlow({ actors, bottleneck, member, clients_waiting }) {
  const box = part => part.count > 0 && el("div", {
    class: `node${bottleneck?.actor === (part.name ?? part.kind) || (!part.name && bottleneck?.actor.startsWith(`${part.kind}-`))
      ? " worst" : ""}`, "data-actor": part.kind,
  }, el("b", { title: part.title }, part.title),
  el("span", { class: "soft number" }, part.paused && "paused, ", `${number(part.waiting)} waiting`),
  part.note && el("span", { class: "soft number" }, part.note), part.busy != null && bar(part.busy));
  const edge = (rate, wait) => el("div", { class: "edge number" }, el("span", {}, `${number(rate)} writes/s`), el("i"),
    el("span", {}, wait != null && `wait p99 ${seconds(wait)}`));
  const part = (kind, title = kind) => group(actors, kind, title);
  const [rpc, raft, wal, apply, hubs] = [part("rpc"), part("raft"), part("wal"), part("apply"), part("watch_hub", "watch hubs")];
  const peers = actors.filter(actor => actor.name.startsWith("peer-"));
  const peerParts = peers.length > 4 ? [part("peer", "peers")]
    : peers.map(peer => ({ ...group([peer], "peer", `to ${memberName(peer.name.slice(5))}`), name: peer.name }));
  const { writes_per_second: own, entries_per_second: all, requests_per_second: requests } = member;
  rpc.note = own != null && `${number(Math.max(0, requests - own))} other requests/s`;
  raft.note = all - own >= 1 && `${number(all - own)} writes/s from other members`;
  const column = (...parts) => el("div", { class: "column" }, parts.map(box));
  const clients = { kind: "clients", title: "clients", count: 1, waiting: clients_waiting ?? 0 };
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

function showActors({ actors, may_change, may_resume }) {
  const button = actor => {
    const [label, isAllowed, onclick] = actor.settings.state === "running"
      ? ["Pause…", may_change && pauseEffect(actor.name), () => askToPause(actor)]
      : ["Resume", may_change || may_resume, () => setState(actor, "running").then(requestRefresh, e => alert(e.message))];
    return Boolean(isAllowed) && el("button", { class: "button", "aria-label": `${label} ${actorTitle(actor.name)}`, onclick }, label);
  };
  setTable($("actor-table"), [["Actor"], ["State"], ["Inbox", NUMBER], ["Waiting", NUMBER], ["Messages/s", NUMBER],
    ["Wait p99", NUMBER], ["Work p99", NUMBER], ["Busy"], ["", "right"]],
  actors.map(actor => [
    [el("b", { title: actor.name }, actorTitle(actor.name)), el("small", { class: "soft" }, actor.about)],
    el("span", { class: `pill ${actor.settings.state === "running" ? "good" : "warning"}` }, actor.settings.state),
    number(actor.messages), number(actor.waiting), number(actor.per_second), seconds(actor.wait_p99_seconds),
    seconds(actor.service_p99_seconds), bar(actor.busy), button(actor),
  ]), index => ({ "data-name": actors[index].name }));
}

const setState = (actor, state) => api(`/actors/${actor.name}`, { method: "PATCH", body: JSON.stringify({ state }) });

const askToPause = actor => ask(`Pause ${actorTitle(actor.name)}?`,
  [pauseEffect(actor.name), "This lasts until you resume it, or until this member starts again.",
    `If you drain it, it first finishes the ${plural(actor.messages, "message")} in its inbox.`],
  [], "Pause", () => setState(actor, "paused"), [["Drain", () => setState(actor, "draining")]]);

/** Says what stops for clients while an actor is paused. `null`: the actor cannot be paused. */
function pauseEffect(name) {
  const [kind, id] = name.split(/-(.*)/s);
  const leader = state.own.members.find(member => member.role === "leader");
  const leads = leader?.is_self;
  const isAlone = state.own.members.length === 1, peer = memberName(id);
  return {
    raft: `This member answers no writes and no linearizable reads.${leads && !isAlone
      ? " It leads the cluster, so writes through the other members stop, too." : ""}`,
    wal: `This member answers no writes and no linearizable reads.${leads && !isAlone
      ? " It leads the cluster, which elects another leader after a few seconds." : ""}`,
    peer: leads ? `${peer} gets no new writes, so its clients get no answer to writes and linearizable reads. If the `
        + `cluster needs ${peer} for a quorum, all writes stop.`
      : leader?.id === id ? `${peer} leads the cluster, so writes through this member stop.`
        : "Clients notice nothing while another member leads the cluster.",
    apply: "All writes and linearizable reads of this member stop. Other reads return old data, and watchers get no "
      + "events.",
    watch_hub: "Some watchers of this member get no events. They get them later.",
    snapshotter: null,
    compactor: "Automatic compactions stop, so the data grows. Clients notice nothing.",
    v2: "If the cluster has v2 keys, they may not expire, and new members may not be able to join.",
    verifier: "This member does not compare its data with that of the others. Clients notice nothing.",
    defragmenter: "The disk space of deleted keys is not freed. Clients notice nothing.",
    timeline: null,
    backup: "This member uploads nothing to the continuous backup. Another member takes over, if there is one.",
    lease_expirer: null,
    accounts: null,
    monitor: null,
    membership: null,
  }[kind];
}
