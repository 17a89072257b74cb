// The tab Actors: the worst finding, a diagram of one member, and its parts, ranked.

import { $, bar, el, setContent, withCode } from "./dom.mjs";
import { showEffect } from "./effect.mjs";
import { number, percent, plural, seconds } from "./format.mjs";
import { changeBudget, limitButtons, tryLimit } from "./limits.mjs";
import { currentAddress, openAddress } from "./navigation.mjs";
import { diagram, hasBottleneck, hasParts, isNotable, mainOwners, nameOf, sentence, shownMember, withOwnParts } from "./parts.mjs";
import { showSlowLog } from "./stages.mjs";
import { pageOf, state } from "./state.mjs";

/** The names of the parts whose rows are open. */
const opened = new Set();
let showsAll = false;

export function showActors() {
  const { own } = state, members = withOwnParts(own, state.members);
  // A member that has not joined yet knows no members.
  const member = shownMember(members, currentAddress().values.member) ?? { ...own.member, is_self: true, answers: true, parts: own.parts };
  $("new-budget").hidden = !own.may_change;
  showSentence(members);
  showChoice(members, member);
  showDiagram(member);
  showParts(member, members);
  showSlowLog();
  showEffect(member);
}

function showSentence(members) {
  const { severity, text, advice, trial } = sentence(state.own, members);
  $("bottleneck").className = `card status ${severity}`;
  setContent($("bottleneck"), el("div", {}, el("strong", {}, text), advice && el("p", {}, withCode(advice))), trial && trialButton(trial, members));
}

function trialButton(trial, members) {
  const label = `Try ${trial.name} ${trial.setting}=${trial.value} for 10 minutes`;
  // A value for one member must be sent to that member.
  const other = members.find(member => member.name === trial.member && !member.is_self), page = other && pageOf(other);
  if (other) return page && el("a", { href: `${page}#/actors` }, `Change it on ${other.name}'s page`);
  return state.own.may_change && el("button", { class: "button main", id: "try", "aria-label": label, onclick: () => tryLimit(trial) }, label);
}

function showChoice(members, shown) {
  const button = member => {
    const name = nameOf(member), isMarked = hasBottleneck(member);
    return el("button", {
      class: "button", "data-member": name, "aria-label": `Show ${name}${isMarked ? ", which has a bottleneck" : ""}`,
      "aria-pressed": String(member === shown), onclick: () => openAddress("actors", { member: name }),
    }, isMarked && "▲ ", name, member.role === "leader" && el("span", { class: "soft" }, " leader"),
    member.answers === false && el("span", { class: "soft" }, " no answer"));
  };
  setContent($("member-choice"), members.map(button));
}

/** Says in words what the frame and the color of a part say. */
function badge({ name, bottleneck, is_paused }) {
  const isUnreachable = state.members?.some(member => `peer-${member.name}` === name && !member.answers);
  if (isUnreachable) return el("span", { class: "pill warning" }, "no answer");
  if (is_paused) return el("span", { class: "pill warning" }, "paused");
  return bottleneck && (bottleneck.intended ? el("span", { class: "pill" }, "intended") : el("span", { class: "pill warning" }, "▲ bottleneck"));
}
const classOf = ({ bottleneck }) => !bottleneck ? "" : bottleneck.intended ? "intended" : "bottleneck";

function describeQueue({ kind, queued, admitted, capacity }) {
  const of = capacity == null ? "" : ` of ${number(capacity)}`;
  return kind === "gate" ? `${number(admitted)}${of} in use, ${number(queued)} wait` : kind && `mailbox ${number(queued)}${of}`;
}
const describeRate = ({ per_second }) => per_second != null && `${number(per_second)}/s`;

/** A part without a recent message or wait has no times. */
function describeTimes({ kind, waited, wait_p99_seconds: wait, work_p99_seconds: work }) {
  if (!kind) return `waited for ${percent(waited)}`;
  if (kind === "gate") return wait == null ? "no wait" : `wait ${seconds(wait)}`;
  return wait == null && work == null ? "idle" : `wait\u00a0${seconds(wait)}, work\u00a0${seconds(work)}`.replace(/(\d) /g, "$1\u00a0");
}

function box(part) {
  const line = text => text && el("span", { class: "soft number" }, text);
  const open = () => {
    opened.add(part.name);
    showActors();
    $(`part-${part.name}`).scrollIntoView({ block: "nearest" });
  };
  return el("button", { class: `node ${part.kind ?? ""} ${classOf(part)}`, "data-part": part.name, "aria-label": `Details of ${part.name}`, onclick: open },
    el("span", { class: "row spread" }, el("b", {}, part.name), line(describeRate(part))), badge(part),
    line(describeTimes(part)), line(part.queued > 0 && `${number(part.queued)} queued`));
}

function showDiagram(member) {
  $("diagram-title").textContent = `Actors and gates of ${nameOf(member)}: p99 wait time and processing time`;
  if (!hasParts(member)) {
    const reason = !member.answers ? "does not answer" : "runs etcd, which does not report its parts";
    return setContent($("flow"), el("p", { class: "soft" }, `${nameOf(member)} ${reason}.`));
  }
  const { rpc, writes, reads, others } = diagram(member.parts);
  const step = parts => el("div", { class: "step", style: `--parts:${parts.length}` }, parts.map(box));
  const lane = (name, steps) => el("div", { class: `lane ${name}` }, steps.map((parts, index) =>
    [el("div", { class: "edge" }, index === 0 && name, el("i")), step(parts)]));
  setContent($("flow"), el("div", { class: "entry" }, el("span", { class: "soft" }, "clients ↓"), rpc.map(box)),
    lane("writes", writes), lane("reads", reads), el("div", { class: "lane others" }, step(others)));
}

function showParts(member, members) {
  const parts = member.parts ?? [], shown = parts.filter(part => showsAll || isNotable(part) || opened.has(part.name));
  const toggle = () => { showsAll = !showsAll; opened.clear(); showActors(); };
  const folded = parts.length - shown.length;
  $("parts-card").hidden = !parts.length;
  setContent($("parts"), shown.map(part => row(part, member, members)), (showsAll || folded > 0) && el("p", { class: "note" },
    el("button", { class: "button", id: "all-parts", "aria-label": "Show or hide the healthy parts", "aria-expanded": String(showsAll), onclick: toggle },
      showsAll ? "Show fewer parts" : `Show ${plural(folded, "more part")}`)));
}

function row(part, member, members) {
  const isOpen = opened.has(part.name);
  const toggle = () => { if (!opened.delete(part.name)) opened.add(part.name); showActors(); };
  const history = el("span", { class: "history", role: "img", "aria-label": "The last minute", title: "The last minute" },
    part.history.map(share => el("i", { style: `height:${share}%` })));
  return el("div", { class: `part ${classOf(part)}`, id: `part-${part.name}` },
    el("button", { class: "summary", "aria-label": `Row of ${part.name}`, "aria-expanded": String(isOpen), onclick: toggle },
      el("span", {}, el("b", {}, part.name), part.bottleneck && ` by ${part.bottleneck.by}`, " ", badge(part)),
      el("span", { class: "soft number" }, [part.kind && describeTimes(part), describeRate(part)].filter(Boolean).join(" · ")),
      history, el("b", { class: "number right" }, percent(part.waited))),
    isOpen && details(part, member, members));
}

function details(part, member, members) {
  const { own } = state, { busy } = part;
  const about = own.actors.find(actor => actor.name.split("-")[0] === part.name.split("-")[0])?.about;
  const limit = knob => {
    const help = own.knobs.find(other => other.setting === knob.setting && other.name.split("-")[0] === knob.name.split("-")[0])?.help ?? "";
    return el("div", { class: "row spread limit", "data-name": knob.setting },
      el("span", { class: "grow" }, `${knob.setting}: `, el("b", {}, knob.value), `, used: ${knob.used}`, el("small", { class: "soft" }, help)),
      el("span", { class: "row" }, limitButtons({ ...knob, help }, member)));
  };
  const owner = ({ name, share }) => el("div", { class: "row" }, el("b", {}, name), el("span", { class: "share number" }, bar(share, Infinity), percent(share)),
    own.may_change && el("button", { class: "button", "aria-label": `Limit ${name} at ${part.name}`, onclick: () => changeBudget("owner", name) }, "Limit…"));
  const owners = mainOwners(part, member, members);
  return el("div", { class: "details" },
    el("p", { class: "soft" }, about && `This actor ${about}. `, busy != null && `Busy: ${percent(busy)}. `, part.kind && `Now: ${describeQueue(part)}.`),
    part.limits.map(limit), owners.length > 0 && el("div", { class: "limit owners" }, el("span", { class: "soft" }, "Top owners by load"), owners.map(owner)));
}
