// The banner above all tabs: the worst problem first. Below it, the advice of all members.

import { serverTime } from "./api.mjs";
import { $, el, setContent, withCode } from "./dom.mjs";
import { duration, number, seconds } from "./format.mjs";
import { link } from "./navigation.mjs";
import { actorTitle, memberName, pageOf, state } from "./state.mjs";
import { headline, isSlow } from "./summary.mjs";

/** How long a problem has lasted, in words. */
const lasted = ({ since }) => since && el("span", { class: "soft", title: new Date(since).toLocaleString() },
  ` (for ${duration((serverTime() - Date.parse(since)) / 1000)})`);

/** Says which actor most requests wait for. */
function describeWait(bottleneck) {
  const { actor, text, waiting } = bottleneck;
  return [isSlow(bottleneck) ? "Requests are slow because of " : "Most requests wait for ", el("b", {}, actor),
    actor.startsWith("peer-") && ` (to ${memberName(actor.slice(5))})`, `: ${text}. ${number(waiting)} on average`,
    bottleneck.seconds ? `, each for about ${seconds(bottleneck.seconds)}.` : "."];
}

/** Only the tab Overview shows the details. */
export function showBanner() {
  const { own } = state, { bottleneck } = own, hasDetails = !$("overview").hidden;
  // The server's text about slow requests says the same as `describeWait`.
  const problems = own.problems.filter(problem => !(isSlow(bottleneck) && problem.id === "slow_requests"));
  const [worst, ...others] = problems.filter(problem => problem.severity !== "note");
  const item = problem => el("li", {}, el("span", { class: `pill ${problem.severity}` }, problem.severity),
    withCode(problem.text), lasted(problem), el("div", { class: "soft" }, withCode(`${problem.effect} ${problem.advice}`)));
  let severity, first, summary, details;
  if (worst) {
    [severity, summary, first] = [worst.severity, worst.text, [el("strong", {}, withCode(worst.text)), lasted(worst)]];
    details = [el("p", {}, withCode(`${worst.effect} ${worst.advice}`))];
    if (bottleneck) details.push(el("p", { class: "soft" }, describeWait(bottleneck)));
  } else if (isSlow(bottleneck)) {
    [severity, summary, first] = ["warning", `Requests are slow because of ${actorTitle(bottleneck.actor)}`, describeWait(bottleneck)];
  } else {
    ({ severity, text: summary } = headline(own, state.members ?? []));
    // The bottleneck is an actor, so it is the wrong answer if more requests wait for admission.
    const atGates = own.gates.filter(gate => ["proposals", "reads"].includes(gate.name)).map(gate => gate.waiting);
    const namesActor = hasDetails && bottleneck?.waiting >= Math.max(...atGates);
    first = [el("strong", {}, withCode(summary)), namesActor && el("span", { class: "soft" }, " ", describeWait(bottleneck))];
  }
  // Notes about the past are in the list of incidents.
  const notes = problems.filter(problem => problem.severity === "note" && problem.id !== "leader_changed");
  const items = [...others, ...notes].map(item);
  show(severity, first, hasDetails ? [details, items.length > 0 && el("ul", { class: "problems" }, items)]
    : worst && [" ", link("overview", {}, others.length ? `Details and ${others.length} more` : "Details", { "aria-label": "Details of the problems" })]);
  announce(worst?.id ?? summary.replace(/[\d.]+/g, ""), summary);
  document.body.classList.remove("stale");
}

/** Says that the member that serves the page does not answer, and links the others. */
export function showNoAnswer(error) {
  const text = `No answer from ${state.own?.member.name || "the server"}`;
  const others = (state.members ?? []).filter(member => !member.is_self && pageOf(member));
  show("critical", [el("strong", {}, text), error.status && `: ${error.message}`], state.own && el("p", {}, "The values below are old. ",
    others.length > 0 && ["Try the page of ", others.map((member, index) =>
      [index > 0 && " or ", el("a", { href: pageOf(member) + location.hash }, member.name)]), "."]));
  announce("error", text);
  document.body.classList.add("stale");
}

function show(severity, ...content) {
  $("status").className = `card status ${severity}`;
  setContent($("status"), el("div", {}, content));
}

/** Makes screen readers read the state when it changes. The banner contains numbers, which change all the time. */
function announce(id, text) {
  if ($("announcement").dataset.state === id) return;
  $("announcement").dataset.state = id;
  $("announcement").textContent = text;
}

/** Shows which limits the members recommend to change. */
export function showAdvice() {
  const others = (state.members ?? []).filter(member => !member.is_self);
  const advice = [{ name: state.own.member.name, advice: state.own.advice }, ...others]
    .flatMap(({ name, advice }) => (advice ?? []).map(one => ({ name, ...one })));
  $("advice").hidden = !advice.length || ["overview", "limits", "internals"].every(tab => $(tab).hidden);
  setContent($("advice-list"), advice.map(({ name, text, command }) => el("li", {}, others.length > 0 && el("b", {}, `${name}: `),
    withCode(text), command && el("div", {}, el("code", {}, command)))));
}
