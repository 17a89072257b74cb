// The banner above all tabs: the worst problem first.

import { serverTime } from "./api.mjs";
import { $, el, setContent, withCode } from "./dom.mjs";
import { duration } from "./format.mjs";
import { link } from "./navigation.mjs";
import { explanation, sentence, withOwnParts } from "./parts.mjs";
import { pageOf, state } from "./state.mjs";
import { headline } from "./summary.mjs";

/** How long a problem has lasted, in words. */
const lasted = ({ since, ended }) => since && !ended && el("span", { class: "soft", title: new Date(since).toLocaleString() },
  ` (for ${duration((serverTime() - Date.parse(since)) / 1000)})`);

/** Only the tab Overview shows the details. */
export function showBanner() {
  const { own } = state, { problems } = own, hasDetails = !$("overview").hidden;
  const [worst, ...others] = problems.filter(problem => problem.severity !== "note");
  const item = problem => el("li", {}, el("span", { class: `pill ${problem.severity}` }, problem.severity),
    withCode(problem.text), lasted(problem), el("div", { class: "soft" }, withCode(explanation(problem))));
  let severity, first, summary, details;
  if (worst) {
    [severity, summary, first] = [worst.severity, worst.text, [el("strong", {}, withCode(worst.text)), lasted(worst)]];
    details = [el("p", {}, withCode(explanation(worst)))];
  } else {
    ({ severity, text: summary } = headline(own, state.members ?? []));
    first = el("strong", {}, withCode(summary));
  }
  // Notes about the past are in the list of incidents.
  const notes = problems.filter(problem => problem.severity === "note" && problem.id !== "leader_changed");
  const items = [...others, ...notes].map(item);
  show(severity, first, hasDetails ? [details, items.length > 0 && el("ul", { class: "problems" }, items)]
    : worst && [" ", link("overview", {}, others.length ? `Details and ${others.length} more` : "Details", { "aria-label": "Details of the problems" })]);
  // The tab Actors has a sentence of its own, which the banner must not repeat.
  const { text: ofActors } = sentence(own, withOwnParts(own, state.members));
  const isRepeated = worst ? [worst, ...others].every(problem => problem.cause) : ofActors.includes(summary) || severity === "unknown";
  $("status").hidden = !$("actors").hidden && (!severity || isRepeated);
  announce(worst?.id ?? summary.replace(/[\d.]+/g, ""), summary);
  document.body.classList.remove("stale");
}

/** Says that the member that serves the page does not answer, and links the others. */
export function showNoAnswer(error) {
  const text = `No answer from ${state.own?.member.name || "the server"}`;
  const others = (state.members ?? []).filter(member => !member.is_self && pageOf(member));
  show("critical", [el("strong", {}, text), error.status && `: ${error.message}`], state.own && el("p", {}, "The values below are stale. ",
    others.length > 0 && ["Try the page of ", others.map((member, index) =>
      [index > 0 && " or ", el("a", { href: pageOf(member) + location.hash }, member.name)]), "."]));
  announce("error", text);
  document.body.classList.add("stale");
}

function show(severity, ...content) {
  $("status").hidden = false;
  $("status").className = `card status ${severity}`;
  setContent($("status"), el("div", {}, content));
}

/** Makes screen readers read the state when it changes. The banner contains numbers, which change all the time. */
function announce(id, text) {
  if ($("announcement").dataset.state === id) return;
  $("announcement").dataset.state = id;
  $("announcement").textContent = text;
}
