// The charts and the incidents of the tab Overview, from `/history` and `/incidents`. The address says which time they show.

import { api, serverTime } from "./api.mjs";
import { addChart } from "./chart.mjs";
import { $, el, findAll, redraw, setContent, setTable, withCode } from "./dom.mjs";
import { dayAndClock, duration, plural } from "./format.mjs";
import { currentAddress, link, openAddress } from "./navigation.mjs";
import { DAY, HOUR, PERIODS, overlaps, spanOf, spanOfIncident, timesOf, zoom } from "./series.mjs";

/** @import { History, Span } from "./series.mjs" */

const SERIES = [
  { name: "requests_per_second", title: "Requests per second", unit: "count" },
  { name: "failed_per_second", title: "Errors per second", unit: "count" },
  { name: "write_p99_seconds", title: "Write latency, p99", unit: "seconds" },
  { name: "read_p99_seconds", title: "Read latency, p99", unit: "seconds" },
  { name: "store_bytes", title: "Data", unit: "bytes" },
  { name: "memory_bytes", title: "Memory", unit: "bytes" },
];
/** The list shows this many incidents until the user asks for all. */
const INCIDENTS_AT_FIRST = 10;

/** @type {Record<string, History>} */
const histories = {};
/** The last answer of `/incidents`. */
let story = { members: /** @type {any[]} */ ([]), incidents: /** @type {any[]} */ ([]) };
let storyError = "Loading…", showsAll = false;
/** The incidents in the list, from top to bottom. */
let listed = [];

const now = () => serverTime() / 1000;
function shownSpan() {
  const { hour } = histories, starts = story.incidents.map(incident => incident.start_ms / 1000);
  const firstPoint = hour && timesOf(hour)[hour.series.store_bytes.findIndex(value => value != null)];
  return spanOf(currentAddress().values, now(), Math.min(firstPoint ?? now(), ...starts));
}
/** The points of the last hour are finer. */
const periodOf = span => span.from >= now() - HOUR - 30 ? "hour" : "day";

/** @param {Span | null} span */
function select(span) {
  const { from, to } = span ? zoom(span, 1, 0, now()) : { from: 0, to: 0 };
  // A span that ends now keeps moving with the clock.
  openAddress("overview", !span ? {} : to >= now() - 2 ? { last: String(to - from) } : { from: String(from), to: String(to) });
}
/** Highlights the incidents at the cursor. */
const point = span => findAll($("incident-table"), "tr:not(.head)").forEach((row, index) =>
  row.classList.toggle("pointed", span !== null && overlaps(span, spanOfIncident(listed[index], now()))));
const charts = SERIES.map(series => addChart($("charts"), series, { select, point }));

$("periods").append(...Object.entries(PERIODS).map(([label, length]) =>
  el("button", { class: "button", "data-last": length, onclick: () => openAddress("overview", { last: String(length) }) }, label)));
for (const [id, [factor, shift]] of Object.entries({ earlier: [1, -.5], "zoom-out": [2, 0], "zoom-in": [.5, 0], later: [1, .5] })) {
  $(id).onclick = () => select(zoom(shownSpan(), factor, shift, now()));
}
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);

export async function showHistory() {
  const options = { signal: AbortSignal.timeout(5000) }, period = periodOf(shownSpan());
  await Promise.all([
    // The banner says if the server does not answer.
    api(`/history?period=${period}`, options).then(data => { histories[period] = data; return redraw(draw); }, () => {}),
    api(`/incidents?since=${DAY}s`, options)
      .then(answer => { story = answer; storyError = ""; }, e => { storyError = `Cannot load the incidents: ${e.message}`; })
      .then(() => redraw(draw)),
  ]);
}

function draw() {
  if ($("overview").hidden) return;
  const span = shownSpan(), data = histories[periodOf(span)];
  const incidents = story.incidents.filter(incident => overlaps(span, spanOfIncident(incident, now())));
  for (const button of findAll($("periods"), "button")) button.setAttribute("aria-pressed", String(button.dataset.last === String(span.last)));
  drawIncidents(incidents);
  if (!data) return;
  const bands = incidents.map(incident => ({ ...spanOfIncident(incident, now()), severity: incident.severity }));
  const times = timesOf(data);
  charts.forEach((fill, index) => fill(times, data.series[SERIES[index].name], span, bands));
  setContent($("selection"), `${dayAndClock(span.from, now())} to ${dayAndClock(span.to, now())}`);
}

function drawIncidents(incidents) {
  listed = incidents.toReversed().slice(0, showsAll ? Infinity : INCIDENTS_AT_FIRST);
  const row = incident => {
    const { kind, severity, text, count, end_ms } = incident, span = spanOfIncident(incident, now());
    const { from, to } = zoom(span, 3, 0, now()), length = span.to - span.from;
    const lasted = end_ms == null ? el("b", {}, `${duration(length)}, goes on`) : length >= 1 ? duration(length) : length > 0 && "under a second";
    return [
      link("overview", { from: String(from), to: String(to) }, dayAndClock(span.from, now()), { title: "Zoom to this time" }),
      el("span", { class: `pill ${severity}` }, kind === "problem" ? severity : kind),
      [withCode(text), count > 1 && ` (one of ${count} times)`], lasted,
    ];
  };
  setTable($("incident-table"), [["Began", "number"], ["Kind"], ["What happened", "text"], ["Lasted", "soft right number"]], listed.map(row));
  const others = story.incidents.length - incidents.length, silent = story.members.filter(member => member.error);
  setContent($("incident-note"), storyError || (!incidents.length && "Nothing happened in this period."), " ",
    listed.length < incidents.length && el("button", { class: "button", onclick: () => { showsAll = true; draw(); } }, `Show all ${incidents.length}`), " ",
    others > 0 && [link("overview", { last: String(DAY) }, `${plural(others, "other incident")} in the last 24 hours`), ". "],
    story.members.some(member => member.dropped_until_ms / 1000 > shownSpan().from) && "Some old incidents were dropped to make room. ",
    silent.length > 0 && `No answer from ${silent.map(member => member.name).join(", ")}, so incidents may be missing.`);
}
