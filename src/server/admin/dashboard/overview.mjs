// The tab Overview: the state of this member, from `/actors`, and of all members, from `/cluster`.

import { api, clockOffset } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, NUMBER, bar, el, redraw, setTable, svg } from "./dom.mjs";
import { bytes, duration, number, plural, seconds } from "./format.mjs";
import { limitType, parseLimit, shownLimit } from "./limits.mjs";
import { requestRefresh } from "./navigation.mjs";

/** @import { Button } from "./dialog.mjs" */

/**
 * The last answer of `/actors`.
 * @type {any}
 */
export let latest = null;

const memberName = id => latest?.members.find(member => member.id === id)?.name || id;
/** The name of an actor for people: `peer-8e9e05c52164694d` sends to one other member, and gets its name. */
export const actorTitle = name => name.startsWith("peer-") ? `peer ${memberName(name.slice(5))}` : name;

const LIMITS = {
  capacity: "Messages in the inbox", bytes: "Size of the inbox", batch: "Messages at once", slots: "Requests in progress",
};
/** Says what stops for clients while an actor is paused. `null`: the actor cannot be paused. */
function pauseEffect(name) {
  const [kind, id] = name.split(/-(.*)/s);
  const leader = latest.members.find(member => member.role === "leader");
  const leads = leader?.is_self;
  const isAlone = latest.members.length === 1, peer = memberName(id);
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
    snapshotter: "Downloads of snapshots do not start, and members that are too far behind do not catch up. Other requests go on.",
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

/** Opens the dialog with the settings of an actor or a gate. */
function change(path, item) {
  const known = Object.keys(LIMITS).filter(name => item.settings[name] != null);
  const send = body => api(path, { method: "PATCH", body: JSON.stringify(body) });
  const label = name => path.startsWith("/gates") && name === "bytes" ? "Size of requests in progress" : LIMITS[name];
  const hints = { batch: "0: any number", bytes: "such as 64 MiB" };
  const fields = known.map(name => ({
    name, label: label(name), value: shownLimit(name, item.settings[name]), hint: hints[name],
  }));
  const submit = values => {
    const changed = known.map(name => [name, parseLimit(name, label(name), values[name])])
      .filter(([name, value]) => value !== item.settings[name]);
    return changed.length ? send(Object.fromEntries(changed)) : null;
  };
  /** @returns {Button} */
  const stop = (action, state, first) => [`${action}…`, () => ask(`${action} ${actorTitle(item.name)}?`,
    [first, pauseEffect(item.name), "This lasts until you resume it here, or until the next start."].filter(Boolean),
    [], action, () => send({ state }))];
  /** @type {Button[]} */
  const states = item.settings.state == null || pauseEffect(item.name) === null ? []
    : item.settings.state !== "running" ? [["Resume", () => send({ state: "running" })]]
      : [stop("Drain", "draining", `It finishes the ${plural(item.messages, "message")} in its inbox, then it pauses.`),
        stop("Pause", "paused")];
  ask(actorTitle(item.name), "Changes take effect at once, on this member, and are kept over restarts.", fields, "Apply", submit, states);
}
const resume = path => api(path, { method: "PATCH", body: '{"state":"running"}' }).then(requestRefresh, e => alert(e.message));

const recentRates = [];
function tile(label, value, chart) {
  const most = Math.max(...recentRates, 1);
  const points = recentRates.map((n, at) => `${(at + 60 - recentRates.length) / 59 * 100},${39 - n / most * 36}`);
  return el("div", { class: "card" }, el("span", { class: "soft" }, label), el("b", { class: "number" }, value),
    chart && svg("svg", { viewBox: "0 0 100 40", preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("polyline", { points: points.join(" "), fill: "none", stroke: "var(--accent)", "stroke-width": 2,
        "vector-effect": "non-scaling-stroke" })));
}
/** How long a problem has lasted, in words. */
const lasted = ({ since }) => since && el("span", { class: "soft", title: new Date(since).toLocaleString() },
  ` (for ${duration((Date.now() + clockOffset - Date.parse(since)) / 1000)})`);

/** Shows the parts of a text that are between backticks as code. */
const withCode = text => String(text ?? "").split("`").map((part, index) => index % 2 ? el("code", {}, part) : part);

/** Shows the worst problem first. Without problems, says which part most requests wait for. */
function showStatus({ members, bottleneck, actors, problems }) {
  const missing = members.filter(member => !member.connected).length;
  // There is always an actor with the most waiting work. Warn only if requests wait longer than 0.1 s.
  const isSlow = bottleneck && (bottleneck.seconds ?? Infinity) > .1;
  const paused = actors.filter(actor => actor.settings.state !== "running");
  const name = bottleneck && [el("b", {}, bottleneck.actor),
    bottleneck.actor.startsWith("peer-") && ` (to ${memberName(bottleneck.actor.slice(5))})`];
  const load = bottleneck ? [isSlow ? "Requests are slow because of " : "Requests are fast. Most wait for ", name,
    `: ${bottleneck.text}. ${number(bottleneck.waiting)} on average`,
    bottleneck.seconds && `, each for about ${seconds(bottleneck.seconds)}`, "."]
    : paused.length ? "" : "Requests are fast. Hardly any wait.";
  const state = [paused.map(actor => `${actorTitle(actor.name)} is ${actor.settings.state}. `), load,
    missing > 0 && ` ${missing} of ${members.length} members ${missing > 1 ? "are" : "is"} not connected.`];
  const [worst, ...others] = (problems ?? []).filter(problem => problem.severity !== "note");
  const notes = (problems ?? []).filter(problem => problem.severity === "note");
  // The server's text about slow requests says the same as `load`.
  const isLoad = problem => isSlow && problem?.id === "slow_requests";
  const items = [...others, ...notes].filter(problem => !isLoad(problem)).map(problem => el("li", {},
    el("span", { class: `pill ${problem.severity}` }, problem.severity), withCode(problem.text), lasted(problem),
    el("div", { class: "soft" }, withCode(`${problem.effect} ${problem.advice}`))));
  if (worst && load && !isLoad(worst)) items.unshift(el("li", {}, load));
  const severity = worst?.severity ?? (isSlow || missing || paused.length ? "warning" : "");
  $("status").className = `card status ${severity}`;
  $("status").replaceChildren(el("div", {}, !worst ? state : isLoad(worst) ? [load, lasted(worst)]
    : [el("strong", {}, withCode(worst.text)), lasted(worst), el("p", {}, withCode(worst.effect)),
      el("p", {}, withCode(worst.advice))],
  items.length > 0 && el("ul", { class: "problems" }, items)));
  const summary = isSlow ? `Requests are slow because of ${actorTitle(bottleneck.actor)}` : "Requests are fast";
  announce(worst?.id ?? summary, worst?.text ?? summary);
}
/** Makes screen readers read the state when it changes. The card contains numbers, which change all the time. */
export function announce(state, text) {
  if ($("announcement").dataset.state === state) return;
  $("announcement").dataset.state = state;
  $("announcement").textContent = text;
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
  rpc.note = own != null && `and ${number(Math.max(0, requests - own))} reads and other requests/s`;
  raft.note = all - own >= 1 && `${number(all - own)} writes/s come from other members`;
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

/** For each kind of budget: its name, its explanation, and its settings with their labels. */
const BUDGETS = {
  owners: ["Owner", "An owner is a user, the name in a certificate, or an address. Its rates apply on each member.",
    { requests_per_second: "Requests per second", bytes_per_second: "Size per second", weight: "Weight" }],
  prefixes: ["Prefix", "The size includes old revisions until they are compacted.", { keys: "Keys", bytes: "Size" }],
};
/** Opens the dialog with the budget of an owner or a prefix. Without `name`, the dialog asks for it. */
function changeBudget(kind, name) {
  const [title, text, labels] = BUDGETS[kind];
  const found = Object.hasOwn(latest.budgets[kind], name ?? "") ? latest.budgets[kind][name] : null;
  const budget = found?.budget ?? found ?? {};
  const send = (name, budget) => api("/budgets", { method: "PATCH", body: JSON.stringify({ [kind]: { [name]: budget } }) });
  const fields = Object.entries(labels).map(([setting, label]) => ({
    name: setting, label, value: budget[setting] == null ? "" : shownLimit(limitType(setting), budget[setting]),
    hint: setting === "weight" ? "empty: 100" : `${limitType(setting) === "bytes" ? "such as 64 MiB; " : ""}empty: no limit`,
  }));
  const submit = values => {
    if (!(name ?? values.name)) throw new Error(`${title}: enter a name`);
    const limits = Object.entries(labels).filter(([setting]) => values[setting].trim())
      .map(([setting, label]) => [setting, parseLimit(limitType(setting), label, values[setting])]);
    return send(name ?? values.name, limits.length ? Object.fromEntries(limits) : null);
  };
  ask(name == null ? "New budget" : `Budget of ${name}`, [text, "All members follow within seconds, and keep the budget."],
    name == null ? [{ name: "name", label: title, value: "" }, ...fields] : fields, "Apply", submit,
    found ? [["Remove", () => send(name, null)]] : []);
}
$("limit-owner").onclick = () => changeBudget("owners");
$("limit-prefix").onclick = () => changeBudget("prefixes");

function showBudgets({ budgets, may_change }) {
  $("budgets").hidden = !budgets;
  if (!budgets) return;
  $("new-budget").hidden = !may_change;
  const row = (kind, name, budget, used) => [el("b", {}, name), BUDGETS[kind][0].toLowerCase(),
    Object.entries(BUDGETS[kind][2]).filter(([setting]) => budget[setting] != null).map(([setting, label]) => {
      const show = limitType(setting) === "bytes" ? bytes : number;
      return el("div", {}, `${label}: `, used && `${show(used[setting])} of `, show(budget[setting]));
    }),
    may_change && el("button",
      { class: "button", "aria-label": `Change the budget of ${name}`, onclick: () => changeBudget(kind, name) }, "Change")];
  const rows = [...Object.entries(budgets.owners).map(([name, budget]) => row("owners", name, budget)),
    ...Object.entries(budgets.prefixes).map(([name, { budget, used }]) => row("prefixes", name, budget, used))];
  $("budget-table").hidden = !rows.length;
  setTable($("budget-table"), [["Name"], ["Kind", "soft wide"], ["Limits"], ["", "right"]], rows);
  const others = budgets.members_without_budgets.join(", ");
  $("budget-note").textContent = !rows.length ? "There are no budgets."
    : others && `Requests to these members are not limited, because they run etcd or are away: ${others}`;
}

function showTables({ actors, gates, owners, may_change, may_resume }) {
  setTable($("owner-table"), [["User, certificate or address"], ["Requests/s", NUMBER], ["Refused/s", `${NUMBER} wide`],
    ["Time in the applier"], ["Rows read/s", `${NUMBER} wide`], ["Sent/s", NUMBER], ["Watchers", NUMBER], ["", "right"]],
  owners.map(owner => [el("b", {}, owner.name), number(owner.requests_per_second), number(owner.refused_per_second),
    bar(owner.apply), number(owner.rows_per_second), bytes(owner.bytes_per_second), number(owner.watchers),
    may_change && el("button",
      { class: "button", "aria-label": `Limit ${owner.name}`, onclick: () => changeBudget("owners", owner.name) }, "Limit")]));
  const button = (path, item) => {
    const state = item.settings.state ?? "running";
    if (may_change && (item.settings.bytes ?? item.settings.batch) != null) {
      return el("button", { class: "button", "aria-label": `Change ${actorTitle(item.name)}`, onclick: () => change(path, item) }, "Change");
    }
    return may_resume && state !== "running" && el("button",
      { class: "button", "aria-label": `Resume ${actorTitle(item.name)}`, onclick: () => resume(path) }, "Resume");
  };
  setTable($("actor-table"), [["Actor"], ["What it does", "soft wide"], ["State"], ["Inbox", `${NUMBER} wide`], ["Waiting", NUMBER],
    ["Messages/s", `${NUMBER} wide`], ["Wait p99", `${NUMBER} wide`], ["Work p99", `${NUMBER} wide`], ["Busy"], ["", "right"]],
  actors.map(actor => [
    el("b", { title: actor.name }, actorTitle(actor.name)), actor.about,
    el("span", { class: `pill ${actor.settings.state === "running" ? "good" : "warning"}` }, actor.settings.state),
    number(actor.messages), number(actor.waiting), number(actor.per_second), seconds(actor.wait_p99_seconds),
    seconds(actor.service_p99_seconds), bar(actor.busy), button(`/actors/${actor.name}`, actor),
  ]), index => ({ "data-name": actors[index].name }));
  // Some gates limit only the number or only the size.
  const isSize = ({ bytes }) => bytes != null;
  const isCount = ({ slots }) => slots != null;
  const used = gate => Math.max(gate.slots_used / (gate.settings.slots ?? Infinity), gate.bytes_used / (gate.settings.bytes ?? Infinity));
  setTable($("gate-table"), [["Gate"], ["Requests", NUMBER], ["Limit", NUMBER], ["Size", `${NUMBER} wide`],
    ["Limit", `${NUMBER} wide`], ["Used"], ["Waiting", NUMBER], ["", "right"]],
  gates.map(gate => [gate.name, number(gate.slots_used), isCount(gate.settings) && number(gate.settings.slots),
    isSize(gate.settings) && bytes(gate.bytes_used), isSize(gate.settings) && bytes(gate.settings.bytes), bar(used(gate)), number(gate.waiting), button(`/gates/${gate.name}`, gate)]),
  index => ({ "data-name": gates[index].name }));
}

/** Shows what this member knows about the others. */
function showKnownMembers(members) {
  setTable($("member-table"), [["Member"], ["Role"], ["Connection"], ["Entries behind", NUMBER]], members.map(one => [
    memberTitle(one), one.role,
    el("span", { class: `pill ${one.connected ? "good" : "critical"}` }, one.connected ? "connected" : "not connected"),
    number(one.lag_entries),
  ]));
}
/** The name of a member, which links to its own page if the address is known. */
function memberTitle({ id, name, is_self, client_urls }) {
  const title = el("b", { title: id }, name || id), url = client_urls?.find(url => /^https?:/.test(url));
  if (is_self) return el("span", {}, title, el("span", { class: "soft" }, " (this one)"));
  return url ? el("a", { href: `${url}/dashboard`, "aria-label": `${name}: open its page` }, title) : title;
}

const sortByName = members => members.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));

/** Whether the server has `/cluster`, or `null` if this is not known yet. */
let hasCluster = null;
/** Shows what all members say about themselves. */
export async function showCluster() {
  if (hasCluster === false) return;
  let members;
  try {
    ({ members } = await api("/cluster", { signal: AbortSignal.timeout(10000) }));
    hasCluster = true;
    sortByName(members);
  } catch (e) {
    if (e.status) hasCluster = false;
    return;
  }
  const state = one => {
    if (!one.answers) return el("span", {}, el("span", { class: "pill critical" }, "no answer"), one.error && ` ${one.error}`);
    const [worst, ...others] = (one.problems ?? []).filter(problem => problem.severity !== "note");
    if (!worst) return el("span", { class: "pill good" }, "good");
    return el("span", { title: [worst.effect, worst.advice].filter(Boolean).join(" ") },
      el("span", { class: `pill ${worst.severity}` }, worst.severity), ` ${worst.text}`,
      others.length > 0 && ` (and ${others.length} more)`);
  };
  await redraw(() => setTable($("member-table"), [["Member"], ["Role"], ["State"], ["Version"], ["Requests/s", NUMBER], ["Connections", NUMBER],
    ["Entries behind", NUMBER], ["Revision", NUMBER], ["Data", NUMBER], ["Disk free", NUMBER], ["Disk sync p99", NUMBER]],
  members.map(one => {
    const known = show => one.answers ? show() : null;
    return [memberTitle(one), one.role, state(one),
      known(() => el("span", { title: `actd ${one.release}` }, one.version)), known(() => number(one.requests_per_second)),
      known(() => number(one.connections)), known(() => number(one.lag_entries)), known(() => number(one.revision)),
      known(() => bytes(one.store_bytes)), known(() => bytes(one.disk_free_bytes)),
      known(() => seconds(one.disk_sync_p99_seconds))];
  })));
}

export function showOverview(all) {
  latest = all;
  const { member, members } = all;
  sortByName(members);
  const role = members.find(one => one.is_self)?.role ?? "starting";
  document.title = `${member.name || "actd"} (${role})`;
  $("who").textContent = `${member.name || member.id}, ${role} · speaks etcd ${member.version}`;
  showStatus(all);
  recentRates.push(member.requests_per_second ?? 0);
  if (recentRates.length > 60) recentRates.shift();
  const connected = members.filter(one => one.connected).length;
  $("tiles").replaceChildren(
    tile("Requests per second", number(member.requests_per_second ?? 0), true), tile("Keys", number(member.keys)),
    tile("Revision", number(member.revision)), tile("Data", bytes(member.store_bytes)), tile("Term", number(member.term)),
    tile("Members connected", `${connected} of ${members.length}`));
  showFlow(all);
  showStages(all.stages);
  showTables(all);
  showBudgets(all);
  if (!hasCluster) showKnownMembers(members);
}
