// The charts of the tab Actors: latency and rejections, with a mark at each change of a limit. The page collects their points from
// `/cluster`, because `/history` has neither other members nor rejections.

import { api, serverTime } from "./api.mjs";
import { addChart } from "./chart.mjs";
import { $, el, setContent, withCode } from "./dom.mjs";
import { clock } from "./format.mjs";
import { nameOf } from "./parts.mjs";

const SERIES = [
  { name: "write_p99_seconds", title: "Write latency, p99", unit: "seconds" },
  { name: "read_p99_seconds", title: "Read latency, p99", unit: "seconds" },
  { name: "rejected_per_second", title: "Rejections per second", unit: "count" },
];
/** The charts show at least and at most this many seconds. They have a gap if the page got no answer for the third time. */
const SPAN_MIN = 120, SPAN_MAX = 900, GAP = 5;
/** This many changes are listed below the charts. */
const CHANGES_LISTED = 3;

/** @type {{ time: number, byMember: Record<string, Record<string, number | null>> }[]} */
let points = [];
/** @type {{ start_ms: number, text: string }[]} */
let changes = [];
const now = () => serverTime() / 1000;
const charts = SERIES.map(series => addChart($("effect"), series, { select: () => {}, point: () => {} }));

export function addPoint(members) {
  const time = now(), last = points.at(-1)?.time ?? time;
  const values = ({ write_p99_seconds, read_p99_seconds, release, owners = [] }) => ({
    write_p99_seconds, read_p99_seconds, rejected_per_second: release ? owners.reduce((sum, owner) => sum + owner.refused_per_second, 0) : null,
  });
  // The offset of the server's clock can change.
  points = points.filter(point => time - SPAN_MAX < point.time && point.time < time);
  if (time - last > GAP) points.push({ time: time - GAP, byMember: {} });
  points.push({ time, byMember: Object.fromEntries(members.map(member => [member.id, values(member)])) });
}

export async function loadChanges() {
  // The banner says if the server does not answer.
  const story = await api(`/incidents?since=${SPAN_MAX}s`, { signal: AbortSignal.timeout(5000) }).catch(() => null);
  if (story) changes = story.incidents.filter(incident => incident.id === "limit");
}

export function showEffect(member) {
  const span = { from: Math.min(points[0]?.time ?? now(), now() - SPAN_MIN), to: now() };
  const shown = changes.filter(change => change.start_ms / 1000 >= span.from);
  const marks = shown.map(({ start_ms }) => ({ from: start_ms / 1000, to: start_ms / 1000, severity: "note" }));
  $("effect-title").textContent = `Clients of ${nameOf(member)}`;
  charts.forEach((fill, index) =>
    fill(points.map(point => point.time), points.map(point => point.byMember[member.id]?.[SERIES[index].name] ?? null), span, marks));
  setContent($("effect-marks"), shown.slice(-CHANGES_LISTED).map(({ start_ms, text }) =>
    el("span", {}, el("i", { class: "event" }), `${clock(start_ms / 1000)} `, withCode(text))));
}
