// The charts of the tab Overview, from `/history`. A cursor and a selected time are common to all charts.

import { api } from "./api.mjs";
import { $, el, findAll, setAttributes, svg } from "./dom.mjs";
import { bytes, duration, number, seconds } from "./format.mjs";
import { actorTitle } from "./overview.mjs";
import { highest, summarize } from "./series.mjs";

/** @import { History } from "./series.mjs" */

/** @type {[name: string, title: string, shown: typeof number][]} */
const CHARTS = [
  ["requests_per_second", "Requests per second", number], ["write_p99_seconds", "Write time, p99", seconds],
  ["read_p99_seconds", "Read time, p99", seconds], ["waiting", "Waiting requests", number],
  ["store_bytes", "Data", bytes], ["memory_bytes", "Memory", bytes],
];
/**
 * `cursor` and the ends of `selected` are indexes of points. `null`: no cursor, or everything is selected.
 * `data` is `null` until the first response. Until then, the charts are hidden.
 * @type {{ data: History, period: string, cursor: number | null, selected: number[] | null,
 *   dragFrom: number | null, isMissing: boolean }}
 */
export const charts = { data: /** @type {any} */ (null), period: "hour", cursor: null, selected: null, dragFrom: null, isMissing: false };
const pointCount = () => charts.data.series.requests_per_second.length;
/** The time of a point, with the day of the week if the charts show a whole day. */
function timeOf(index) {
  const time = new Date((charts.data.start + index * charts.data.interval_seconds) * 1000);
  const weekday = charts.period === "day" ? "short" : undefined;
  return time.toLocaleString("en-GB", { weekday, hour: "2-digit", minute: "2-digit" });
}

export async function loadHistory() {
  if (charts.isMissing) return;
  const { period } = charts;
  try {
    const data = await api(`/history?period=${period}`, { signal: AbortSignal.timeout(5000) });
    if (period !== charts.period) return;
    // Keep the selected time where it is, although the first point is a later one now.
    const isSamePeriod = charts.data?.interval_seconds === data.interval_seconds;
    const shift = isSamePeriod ? Math.round((data.start - charts.data.start) / data.interval_seconds) : 0;
    if (charts.selected && charts.dragFrom === null) charts.selected = charts.selected.map(index => Math.max(0, index - shift));
    charts.data = data;
    $("history").hidden = false;
    if (charts.dragFrom === null) drawCharts();
  } catch (e) {
    charts.isMissing = e.status === 404;
  }
}

function drawCharts() {
  const last = pointCount() - 1;
  if (last < 0) return;
  $("charts").replaceChildren(...CHARTS.map(([name, title, shown]) => {
    const values = charts.data.series[name] ?? [];
    const top = highest(values, [0, last])?.value || 1;
    // A gap in the data begins a new line.
    const path = values.map((value, index) => value == null ? ""
      : `${values[index - 1] == null ? "M" : "L"}${index / Math.max(last, 1) * 100} ${62 - value / top * 58}`).join("");
    return el("div", { class: "chart", "data-series": name },
      el("div", {}, el("span", { class: "soft" }, title), el("b", { class: "number" })),
      svg("svg", { viewBox: "0 0 100 64", preserveAspectRatio: "none", role: "img",
        "aria-label": `${title}: at most ${shown(highest(values, [0, last])?.value)}` },
      svg("rect", { y: 0, height: 64 }), svg("path", { d: path }), svg("line", { y1: 0, y2: 64 })));
  }));
  drawCursor();
  describeSelection();
}

/** Moves the cursor and the selection in the charts, without drawing the charts again. */
function drawCursor() {
  const last = pointCount() - 1, { cursor, selected } = charts;
  const x = index => index / Math.max(last, 1) * 100;
  for (const [index, chart] of findAll($("charts"), ".chart").entries()) {
    const [name, , shown] = CHARTS[index], [label, rect, line] = findAll(chart, "b, rect, line");
    const values = charts.data.series[name] ?? [];
    label.textContent = cursor === null ? shown(values[last]) : `${timeOf(cursor)}  ${shown(values[cursor])}`;
    setAttributes(line, { visibility: cursor === null ? "hidden" : "visible", x1: x(cursor ?? 0), x2: x(cursor ?? 0) });
    setAttributes(rect, { x: selected ? x(selected[0]) : 0, width: selected ? Math.max(x(selected[1]) - x(selected[0]), .5) : 0 });
  }
}

/** Says what requests waited for in the selected time, the highest values, and changes of the leader. */
function describeSelection() {
  const { data, selected } = charts, [from, to] = selected ?? [0, pointCount() - 1];
  const { longest, changes } = summarize(data, [from, to]);
  const top = CHARTS.flatMap(([name, title, shown]) => {
    const best = highest(data.series[name] ?? [], [from, to]);
    return best && best.value > 0 ? { title, shown, ...best } : [];
  });
  const content = el("div", {},
    el("div", { class: "row" }, el("b", {}, `${timeOf(from)} to ${timeOf(to)}`),
      selected ? el("button", { class: "button", onclick: () => select(null) }, "Show all")
        : el("span", { class: "soft" }, "Drag over a chart to select a time.")),
    el("p", {}, longest.length ? ["Requests waited for ", longest.map(([part, time], index) =>
      [index > 0 && ", ", el("b", {}, actorTitle(part)), ` (${duration(time)})`]), "."] : "Hardly any request waited.",
    " ", changes.length ? changes.map(({ name, before, index }) =>
      `At ${timeOf(index)}, ${name} became the leader after ${before}. `) : "The leader did not change."),
    el("p", { class: "legend number" }, top.length > 0 && "Highest values:", top.map(({ title, shown, value, index }) =>
      el("span", {}, el("span", { class: "soft" }, `${title} `), shown(value), el("span", { class: "soft" }, ` at ${timeOf(index)}`)))));
  // Screen readers read a selection once. They do not read the updates of the whole period.
  $("selection").setAttribute("aria-live", selected ? "polite" : "off");
  if (!$("selection").firstChild?.isEqualNode(content)) $("selection").replaceChildren(content);
}

function select(selected) {
  charts.selected = selected;
  drawCursor(); describeSelection();
}
/** The point below the mouse, or `null` between the charts. */
function pointAt(event) {
  const box = event.target.closest?.(".chart")?.querySelector("svg").getBoundingClientRect();
  if (!box) return null;
  return Math.max(0, Math.min(pointCount() - 1, Math.round((event.clientX - box.left) / box.width * (pointCount() - 1))));
}
$("charts").onpointerdown = event => { charts.dragFrom = pointAt(event); };
$("charts").onpointermove = event => {
  charts.cursor = pointAt(event);
  const { cursor, dragFrom } = charts;
  if (dragFrom !== null && cursor !== null && cursor !== dragFrom) {
    charts.selected = [Math.min(dragFrom, cursor), Math.max(dragFrom, cursor)];
  }
  drawCursor();
};
$("charts").onpointerleave = () => { if (charts.data) { charts.cursor = null; drawCursor(); } };
document.addEventListener("pointerup", () => {
  if (charts.dragFrom === null) return;
  charts.dragFrom = null;
  describeSelection();
});
document.addEventListener("pointercancel", () => { charts.dragFrom = null; });
$("charts").onkeydown = event => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (event.key === "Escape") return select(null);
  if (!step) return;
  event.preventDefault();
  const last = pointCount() - 1, before = charts.cursor ?? last;
  charts.cursor = Math.max(0, Math.min(last, before + step * Math.max(1, Math.round(last / 60))));
  if (event.shiftKey) {
    // The end of the selection that is not at the cursor stays.
    const [from, to] = charts.selected ?? [before, before];
    const fixed = before === from ? to : from;
    select([Math.min(fixed, charts.cursor), Math.max(fixed, charts.cursor)]);
  } else drawCursor();
};
for (const period of ["hour", "day"]) $(`period-${period}`).onclick = () => {
  Object.assign(charts, { period, selected: null, cursor: null, dragFrom: null });
  for (const other of ["hour", "day"]) $(`period-${other}`).setAttribute("aria-pressed", String(other === period));
  loadHistory();
};
